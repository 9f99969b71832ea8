"""Remember the keys and options of calls, so that a hit need not compute them again."""

import sys
import types
import uuid
from collections.abc import Hashable, Sequence
from typing import Any, Final

from fencepost.cache.arguments import ReadOptions
from fencepost.cache.functions.keys import Shape

Name = tuple[Hashable, ...]
Identified = tuple[str, Shape, ReadOptions]
"""The key, the shape and the options of a call."""

_SCALARS: Final = frozenset({int, str, bool, types.NoneType, uuid.UUID})
"""Equal values of one of these classes give the same key, tags and digest, unlike 0.0 and -0.0."""
_MAX_CALLS: Final = 1024
_MAX_ARGUMENT_BYTES: Final = 1024
_MAX_PASSED_OVER: Final = 32 * _MAX_CALLS


def name_of(args: tuple[Any, ...], kwargs: dict[str, Any], audience: Hashable) -> Name | None:
    """Return what identifies a call whose arguments are all scalars, and None for any other."""
    given = (*args, *kwargs.values())
    kinds = (*map(type, given),)
    return (given, kinds, audience, *kwargs) if _SCALARS.issuperset(kinds) else None


class KnownCalls(dict[Name, Identified]):
    """The calls of one function, by the result of ``name_of()``.

    Replacing a call would cost more than it saves. A full table therefore stays as it is, and is
    emptied only after many other calls.
    """

    _passed_over = 0

    def add(self, name: Name, values: Sequence[Any], call: Identified) -> None:
        """Remember a call if it is small. Its ``values`` include the defaults, which may be mutable."""
        if len(self) >= _MAX_CALLS:
            self._passed_over += 1
            if self._passed_over >= _MAX_PASSED_OVER:
                self._passed_over = 0
                self.clear()
            return
        are_scalars = _SCALARS.issuperset(map(type, values))
        if are_scalars and sum(map(sys.getsizeof, values)) <= _MAX_ARGUMENT_BYTES:
            self[name] = call
