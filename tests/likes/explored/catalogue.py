"""All scenarios. Importing their modules registers them."""

from likes.explored import damage, inline, popular, reactions, scenarios, uncached
from likes.explored.world import CASES, SCENARIOS

__all__ = [
    "CASES",
    "SCENARIOS",
    "damage",
    "inline",
    "popular",
    "reactions",
    "scenarios",
    "uncached",
]
