"""The keys of the calls whose arguments print alike, such as ``f(42)`` and ``f("42")``.

Those calls have their own entries, because a function may treat them differently. But they usually
mean the same row, and no process knows which types the others pass. An invalidation removes them all.
The forms are derived from the key's text, so the result of ``key()`` is enough to find them.
"""

from __future__ import annotations

import contextlib
import datetime
import decimal
import enum
import math
import pathlib
import re
import sys
from collections.abc import Callable, Collection, Sequence
from itertools import product
from typing import Final

from fencepost._core.call_keys import encode_argument
from fencepost.cache.functions.parameters import PARSERS, printing_as

Part = tuple[str, Collection[type] | None]
"""An encoded argument and the known classes of its parameter, or fixed text and None."""

_MARKER: Final = r"['~]|!(?:UUID|Decimal|date|time|datetime|timedelta|PosixPath)\.|!(?=\w+$)"
_SCALAR: Final = re.compile(rf"(?:{_MARKER})?([\w.%-]*)", re.ASCII)
_ESCAPE: Final = re.compile(r"%([0-9A-F]{1,6})\.")
_INTEGER: Final = re.compile(r"'?-?[0-9]+")
_CONSTANTS: Final = frozenset(map(encode_argument, (None, True, False)))
# Each key costs a command and a change record, so rare forms are left out beyond these counts.
_MAX_WITH_DECIMALS: Final = 3
_MAX_WITH_CONSTANTS: Final = 16
_MAX_KEYS: Final = 32


def keys_alike(parts: Sequence[Part], on_limit: Callable[[], None]) -> list[str]:
    """Return the keys for all forms of the arguments. Call ``on_limit`` if there are too many."""
    for limit in (_MAX_WITH_DECIMALS, _MAX_WITH_CONSTANTS, _MAX_KEYS):
        choices = [_likely_forms(text, known, limit) for text, known in parts]
        if math.prod(map(len, choices)) <= limit:
            return ["".join(each) for each in product(*choices)]
    on_limit()
    as_given = [text for text, _ in parts]
    as_text = [forms[0] for forms in choices]
    as_typed = [
        text if known is None else _forms(text, {*known} - {str} or known or {int})[0]
        for text, known in parts
    ]
    return ["".join(each) for each in (as_given, as_text, as_typed)]


def _likely_forms(encoded: str, known: Collection[type] | None, limit: int) -> list[str]:
    """Return the forms of a part that an invalidation of up to ``limit`` keys includes."""
    if known is None or (limit > _MAX_WITH_CONSTANTS and encoded in _CONSTANTS):
        return [encoded]
    guessed = set(PARSERS)
    if limit > _MAX_WITH_DECIMALS and _INTEGER.fullmatch(encoded):
        guessed.remove(decimal.Decimal)
    return _forms(encoded, {*guessed, *known})


def _forms(encoded: str, classes: Collection[type]) -> list[str]:
    """Return the encoded values of ``classes`` that print like an argument, and that argument."""
    members = [member for cls in classes if issubclass(cls, enum.Enum) for member in cls]
    text = _printed(encoded, members)
    if text is None:
        return [encoded]
    values = [*printing_as(text, classes), None, True, False, *members]
    if ":" in text:
        for parse in (datetime.datetime.fromisoformat, datetime.time.fromisoformat):
            with contextlib.suppress(ValueError):
                values.append(parse(text))
    if pathlib.Path in classes or pathlib.PosixPath in classes:  # Almost any text is a path.
        values.append(pathlib.PosixPath(text))
    forms = [encode_argument(value) for value in values if str(value) == text]
    return list(dict.fromkeys([*forms, encoded]))


def _printed(encoded: str, members: Sequence[enum.Enum]) -> str | None:
    """Return how an encoded argument prints, or None if it is not a scalar."""
    for member in members:
        if encode_argument(member) == encoded:
            return str(member)
    if not encoded or (scalar := _SCALAR.fullmatch(encoded)) is None:
        return None
    text = _ESCAPE.sub(lambda code: chr(min(int(code[1], 16), sys.maxunicode)), scalar[1])
    if encoded.startswith("!datetime."):
        return text.replace("T", " ").partition("[")[0]
    return text
