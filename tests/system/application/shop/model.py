"""The replicated class and its records."""

# ruff: noqa: RUF012 (each instance gets its own copy of an initial value)

from decimal import Decimal

from pydantic import BaseModel, field_serializer, field_validator
from structlog.contextvars import get_contextvars

from clusterconsensus import Index, Machine, Refusal, Table, outbox, query, timer


class Expired(Refusal):
    """The order is not held."""


class Product(BaseModel):
    name: str
    price: int  # in cents, but entered and shown in euros

    @field_validator("price", mode="before")
    @classmethod
    def to_cents(cls, euros: str) -> int:
        return round(Decimal(euros) * 100)

    @field_serializer("price")
    def to_euros(self, cents: int) -> str:
        return str(Decimal(cents) / 100)


class Cart(BaseModel):
    reference: str
    product: int
    card: str
    address: str
    hold_seconds: float

    @field_validator("card")
    @classmethod
    def without_spaces(cls, card: str) -> str:
        return card.replace(" ", "")


class Order(BaseModel):
    tenant: str
    cart: Cart
    cents: int
    steps: list[str] = []


class Charge(BaseModel):
    card: str
    cents: int


class Summary(BaseModel):
    tenant: str
    placed: int = 0
    cents: int = 0
    paid: int = 0


class Shop(Machine, atomic_since=1):
    products: dict[int, Product] = {}
    orders: Table[str, Order] = {}
    summaries: Table[str, Summary] = {}
    held_until: Table[str, float] = {}
    parcels: dict[str, int] = {"post": 0}
    unpaid: Table[str, Charge] = {}
    unbooked: Table[str, int] = {}
    unshipped: Table[str, str] = {}
    by_tenant = Index(orders, lambda order: order.tenant)
    deadlines = Index(held_until, lambda until: until)

    def offer(self, products: dict[int, Product]) -> None:
        self.products.update(products)

    def withdraw_all(self) -> None:
        self.products.clear()

    def place(self, tenant: str, cart: Cart) -> str:
        order = Order(tenant=tenant, cart=cart, cents=self.products[cart.product].price)
        summary = self.summaries.setdefault(tenant, Summary(tenant=tenant))
        summary.placed += 1
        summary.cents += order.cents
        key = f"{tenant}-{summary.placed}"
        self.orders[key] = order
        self.held_until[key] = self.context.time + cart.hold_seconds
        return key

    def confirm(self, key: str) -> None:
        if self.held_until.get(key, 0) <= self.context.time:
            raise Expired(f"the order {key} is not held")
        del self.held_until[key]
        order = self.orders[key]
        order.steps.append("confirmed")
        self.unpaid[key] = Charge(card=order.cart.card, cents=order.cents)

    def overdue(self, now: float) -> list[str]:
        return list(self.deadlines(at_most=now))

    @timer(when=overdue)
    def expire(self) -> None:
        for key in self.overdue(self.context.time):
            del self.held_until[key]
            self.orders[key].steps.append("expired")

    @outbox("unpaid")
    def charged(self, key: str, charge: Charge, is_paid: bool) -> None:
        order = self.orders[key]
        order.steps.append("paid" if is_paid else "declined")
        if is_paid:
            self.summaries[order.tenant].paid += 1
            self.unbooked[key] = charge.cents
            self.unshipped[key] = order.cart.address

    @outbox("unbooked")
    def booked(self, key: str, cents: int, result: None) -> None:
        self.orders[key].steps.append("booked")

    @outbox("unshipped")
    def shipped(self, key: str, address: str, carrier: str) -> None:
        self.orders[key].steps.append("shipped")
        self.parcels[carrier] += 1  # a bug, which the next release corrects: carriers may be new

    @query
    def summary(self, tenant: str) -> Summary:
        return self.summaries.get(tenant, Summary(tenant=tenant)).model_copy()

    @query
    def own_summary(self) -> Summary:
        return self.summary(get_contextvars()["tenant"])

    @query
    def orders_of(self, tenant: str) -> dict[str, Order]:
        return {key: each.model_copy(deep=True) for key, each in self.by_tenant(tenant).items()}

    @query
    def prices(self) -> dict[int, int]:
        return {number: product.price for number, product in self.products.items()}

    @query
    def is_idle(self, now: float) -> bool:
        return not (self.unpaid or self.unbooked or self.unshipped or self.overdue(now))
