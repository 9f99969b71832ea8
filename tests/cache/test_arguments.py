"""Keys, durations and options."""

from __future__ import annotations

from typing import Any

import pytest

from fencepost.cache import (
    CacheOptions,
    Codec,
)
from fencepost.errors import FencepostError, Refused


@pytest.mark.parametrize(
    "bad",
    [
        *({"ttl": ttl} for ttl in (0, -1, float("nan"), float("inf"), "60", True, None)),
        {"stale": -1},
        {"jitter": 1.5},
        {"beta": -1},
        {"max_loads": 0},
        {"on_timeout": "wait"},
        {"on_rejected": "load"},
        {"coalesce": True},
        {"lease": 60, "load_limit": 30},
        {"load_limit": 90},
        {"soft_limit": -1},
        {"on_down": "ignore"},
    ],
)
def test_invalid_options_are_rejected(bad: dict[str, Any]) -> None:
    with pytest.raises(Refused):
        CacheOptions(**bad)


def test_unsupported_type_is_rejected() -> None:
    with pytest.raises(FencepostError):
        Codec(list[int] | set[int])
