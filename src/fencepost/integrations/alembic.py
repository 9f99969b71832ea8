"""Keep Alembic's autogenerate from dropping fencepost's tables.

Pass either filter to ``context.configure()`` in ``env.py``, or call it from your own filter.
"""

from __future__ import annotations

from typing import Final

__all__ = ["include_name", "include_object"]

_PREFIX: Final = "fencepost_"


def include_name(name: str | None, type_: str, parent_names: object) -> bool:
    """Return false for fencepost's tables, so that Alembic does not reflect them."""
    return not (type_ == "table" and (name or "").startswith(_PREFIX))


def include_object(
    item: object, name: str | None, type_: str, reflected: bool, compare_to: object
) -> bool:
    """Return false for fencepost's tables, even if the application's metadata includes them."""
    return include_name(name, type_, None)
