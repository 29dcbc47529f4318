"""Release 1 of the replicated class. It forgets to charge the tax."""

from dataclasses import dataclass

from clusterconsensus import Machine

from .layout import NET_PRICE


@dataclass
class Product:
    name: str
    price: int
    revenue: int = 0


class Till(Machine, atomic_since=None):
    sold: int = 0
    products: dict[int, Product] = {}  # noqa: RUF012 - each instance gets a copy

    def add_products(self, numbers: list[int]) -> None:
        self.products.update({each: Product(f"product {each}", NET_PRICE) for each in numbers})

    def totals(self) -> dict[str, int]:
        return {"sale": self.sold, "records": len(self.products)}

    def sell(self) -> tuple[int, int]:
        """Sell the next product, and return the number of the sale and the price."""
        product = self.products[self.sold % len(self.products)]
        product.revenue += product.price
        self.sold += 1
        return self.sold, product.price
