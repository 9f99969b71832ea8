"""The functions that both releases cache."""

from dataclasses import dataclass

PRICES = {}


@dataclass
class Price:
    cents: int


def price(product: int, region: str = "eu") -> Price:
    return Price(PRICES[product])


def greeting(viewer) -> str:
    return viewer.name if viewer else "guest"
