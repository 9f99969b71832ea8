"""Detect loader results that the first caller would use up."""

from __future__ import annotations

import functools
import io
import itertools
from collections.abc import AsyncIterator, Iterator
from types import AsyncGeneratorType, CoroutineType, GeneratorType

from fencepost.errors import Refused
from fencepost.observe import log


def is_reusable(result: object) -> bool:
    """Return whether several callers can use ``result``, which is false for most iterators.

    Raises:
        Refused: The result is a generator or a coroutine, so the loader's work has not run yet.
    """
    if isinstance(result, CoroutineType):
        result.close()  # Avoid a "never awaited" warning.
        raise Refused("cannot cache a coroutine; use aget_or_load() or decorate an async function")
    if isinstance(result, GeneratorType | AsyncGeneratorType):
        raise Refused("cannot cache a generator, because it can be read only once; return a list")
    if not isinstance(result, Iterator | AsyncIterator) or _is_shared_resource(result):
        return True
    _warn_once(type(result).__qualname__)
    return False


def _is_shared_resource(iterator: object) -> bool:
    """Recognize objects with ``__next__`` that programs cache in order to share them."""
    if isinstance(iterator, io.IOBase):
        in_memory = isinstance(iterator, io.BytesIO | io.StringIO)
        return not in_memory and not iterator.closed and iterator.writable()
    is_mock = type(iterator).__module__ == "unittest.mock"
    return is_mock or isinstance(iterator, itertools.count | itertools.cycle)


@functools.cache
def _warn_once(type_name: str) -> None:
    log.warning(
        "LocalCache does not cache %s results, because an iterator can be read only once; "
        "return a list, or store the iterator with set() to share it",
        type_name,
    )
