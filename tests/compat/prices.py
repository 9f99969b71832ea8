"""The function that both releases cache. 2.0.0 shares no result of a main module's function."""

from dataclasses import dataclass

PRICES = {}


@dataclass
class Price:
    cents: int


def price(product: int, region: str = "eu") -> Price:
    return Price(PRICES[product])
