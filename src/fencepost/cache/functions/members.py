"""Keep ``many()`` from skipping a decorator above ``cached()``, such as a check of permissions.

``functools.wraps()`` copies a function's attributes to the decorator's wrapper. Python reads a function's
own attributes directly from its dict, but copies a subclass of ``dict`` through the methods below.
"""

from collections.abc import Iterator
from typing import Any, Never

from fencepost.errors import Refused


class _ForCopy(str):
    """A name that ``keys()`` has listed. ``mock.patch`` asks with its own, and must get the original."""

    __slots__ = ()


class Members(dict[str, Any]):
    """The attributes of a cached function. In a copy of them, ``many`` raises."""

    def __iter__(self) -> Iterator[str]:
        return super().__iter__()  # With the inherited method, a copy would skip the next two.

    def keys(self) -> Any:
        """Return the names, for a copy."""
        return dict.fromkeys(_ForCopy(name) if name == "many" else name for name in self).keys()

    def __getitem__(self, name: str) -> Any:
        return _refuse_many if type(name) is _ForCopy else super().__getitem__(name)


def _refuse_many(*_: object, **__: object) -> Never:
    raise Refused(
        "many() would skip the decorator above cached(); if that decorator must see each call, as a "
        "check of permissions must, call the function in a loop. Otherwise put it below cached()"
    )
