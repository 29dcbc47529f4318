"""Compares a float with the number from which it was parsed."""

from decimal import Decimal


def is_rounded(number: str) -> bool:
    """Return whether the float of a JSON number, printed again, is another number."""
    try:
        return Decimal(repr(float(number))) != Decimal(number)
    except ArithmeticError:  # the exponent is huge
        return True
