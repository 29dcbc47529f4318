"""A replicated class with atomic transfers. Run it twice; the second transfer is refused::

    python examples/bank_accounts.py

This is a cluster of one member. ``apple_shop.py`` shows how to run three.
"""

import asyncio

from clusterconsensus import ApplyError, Machine, Participant, Table

MEMBERS = {"a": "127.0.0.1:7001"}


class Bank(Machine):
    """The annotated attributes are the state, and each public method is a change."""

    balances: Table[str, int] = {"ann": 100}  # noqa: RUF012 (each instance gets a copy)

    def transfer(self, source: str, target: str, amount: int) -> None:
        """Move money between accounts. If it raises, nothing has changed."""
        if not 0 < amount <= self.balances.get(source, 0):
            raise ValueError(f"{source} cannot pay {amount}")
        self.balances[source] -= amount
        self.balances[target] = self.balances.get(target, 0) + amount


async def main() -> None:
    """Make one transfer, and print the balances."""
    async with Participant(
        cluster="bank", member="a", members=MEMBERS, state=Bank(), directory="~/bank-data"
    ) as bank:
        try:
            await bank.call(Bank.transfer, "ann", "bob", 60)
        except ApplyError as error:
            print("refused:", error.detail)
        print(await bank.read(lambda state: dict(state.balances)))


if __name__ == "__main__":
    asyncio.run(main())
