"""Ordinary edits of a shop, careless and correct ones. Its calls return nothing."""

from typing import NamedTuple

from tests.machine.shops import IMPORTS, order, shop

HELPERS = """
def note(text, pod={edit.pod}):
    return pod, text
def new_order(name):
    return Order(name=name, fee=5)
def fee():
    return <5¦6>
"""
METHODS = """
    sales: dict[str, Order] = dict()

    def load(self, count: int) -> None:
        for number in range(count):
            self.sales[str(number)] = Order(name="", fee=5, currency="EUR")

    def sell(self, name: str) -> None:
        {edit.sell}

    def _on_web(self, name):
        self.sales[name] = Order(name=name, fee=5)
"""
STORE = "self.sales[name] = "
DOLLARS = "<'EUR'¦'USD'>"
BRANCH = " if self.context.version != 1 else Order(name=name, fee=5, currency='EUR')"
GIFT = "<pass¦is_gift: bool = False>"


class Edit(NamedTuple):
    sell: str = STORE + "new_order(name)"
    currency: str = "'EUR'"
    field: str = "pass"
    pod: str = "''"
    is_declared: bool = True


CARELESS = {
    "constant": Edit(STORE + "Order(name=name, fee=<5¦6>)"),
    "no version": Edit(STORE + "Order(name=name, fee=<5¦6>)", is_declared=False),
    "default": Edit(currency=DOLLARS),
    "default and field": Edit(currency=DOLLARS, field=GIFT),
    "getattr": Edit("getattr(self, '_on_' + 'web')(name)", currency=DOLLARS),
    "helper": Edit(STORE + "Order(name=name, fee=fee())"),
    "in place": Edit("self.sales[name].fee += <1¦2>"),
    "other key": Edit("self.sales['new' + name] = self.sales.pop(<name¦'1' + name>)"),
}
CORRECT = {
    "branch": Edit(STORE + f"Order(name=name, fee=<5)¦6){BRANCH}>", currency=DOLLARS),
    "branch with a helper": Edit(STORE + f"new_order(name)<¦{BRANCH}>", currency=DOLLARS),
    "added field": Edit(field=GIFT),
    "refactoring": Edit(STORE + "<Order(name=name, fee=5)¦new_order(name)>", is_declared=False),
    "log line": Edit(f"<¦note(name); >{STORE}new_order(name)", is_declared=False),
    "pod name": Edit(f"note(name); {STORE}new_order(name)", pod="<'a'¦'b'>", is_declared=False),
}
EDITS = CARELESS | CORRECT | {"outside the excerpt": Edit("self.sales['0'].fee += <1¦2>")}


def editions(name, kind="dataclass", imports=IMPORTS):
    """Return the class before and after an edit."""
    edit = EDITS[name]
    source = order(kind, "fee: int", f"currency: str = {edit.currency}", edit.field)
    source += HELPERS.format(edit=edit)
    more = METHODS.format(edit=edit)
    options = {"is_declared": edit.is_declared, "more": more, "imports": imports}
    return [shop(source, number, **options) for number in (1, 2)]
