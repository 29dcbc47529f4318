"""Release 2 of the replicated class. It fixes a method, and adds an attribute."""

from . import till_1
from .layout import TAX


class Till(till_1.Till, version=2):
    taxes: int = 0

    def sell(self) -> tuple[int, int]:
        product = self.products[self.sold % len(self.products)]
        price = product.price
        if self.context.version >= 2:
            price += TAX
            self.taxes += TAX
        product.revenue += price
        self.sold += 1
        return self.sold, price
