"""Remembers each caller's misses, because a value that it sets after a miss counts as loaded.

The threads and tasks of a request share their misses. Outside a request, a task starts with those of
its parent, and keeps its later ones to itself.
"""

import asyncio
import threading
from collections.abc import Collection
from contextvars import ContextVar
from typing import Final

import asgiref.sync
from django.core.signals import request_finished, request_started

from fencepost._core.aio import running_loop
from fencepost._libraries.django.undocumented import thread_sensitive_context

_MAX_MISSES: Final = 10_000
_MAX_COPIED: Final = 64
_OF_REQUEST: Final = 0
_misses: Final[ContextVar[tuple[int | None, list[set[str]]]]] = ContextVar("fencepost_misses")
"""The id of the task or thread that may add to the first set of keys. The other sets are its parents'."""


def note_misses(names: Collection[str]) -> None:
    """Remember that the caller has found no value for some keys."""
    if names:
        owner, missed = _current()
        caller = id((running_loop() and asyncio.current_task()) or threading.current_thread())
        if owner not in (_OF_REQUEST, caller):
            # A parent may have thousands of misses, and a task for each.
            is_small = len(missed[0]) <= _MAX_COPIED
            missed = [{*missed[0]}, *missed[1:]] if is_small else [set(), *missed]
            _misses.set((caller, missed))
        if len(missed[0]) > _MAX_MISSES:  # A worker may miss keys for ever, and set none.
            missed[0].clear()
        del missed[_MAX_MISSES // _MAX_COPIED :]
        missed[0].update(names)


def take_misses(names: Collection[str]) -> set[str]:
    """Return the keys that the caller has missed. One miss accounts for one write."""
    taken: set[str] = set()
    for missed in _current()[1]:
        found = missed.intersection(names) - taken
        missed.difference_update(found)
        taken |= found
    return taken


def _current() -> tuple[int | None, list[set[str]]]:
    # Under ASGI, request_started has a context of its own.
    if (request := thread_sensitive_context(asgiref.sync)) is not None:
        return _OF_REQUEST, vars(request).setdefault("fencepost_misses", [set()])
    return _misses.get((None, [set()]))


def _on_request(**_: object) -> None:
    _misses.set((_OF_REQUEST, [set()]))


def _on_response(**_: object) -> None:
    _misses.set((None, [set()]))


request_started.connect(_on_request)
request_finished.connect(_on_response)
