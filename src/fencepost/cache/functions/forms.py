"""The keys of the calls whose arguments print alike, such as ``f(42)`` and ``f("42")``.

Those calls have their own entries, because a function may treat them differently. But they usually
mean the same row, and no process knows which types the others pass. An invalidation removes them all.
The forms are derived from the key's text, so the result of ``key()`` is enough to find them.

A change record takes memory even if its form was never cached, so only the likeliest forms get one.
The others lose their entry and their lease, and their loads read the record of the typed form.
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
from typing import Final, NamedTuple

from fencepost._core.serialization.addresses import parse_addresses
from fencepost._core.serialization.call_keys import encode_argument
from fencepost.cache.functions.parameters import PARSERS, printing_as

Forms = dict[str, bool]
"""Keys, each with whether its invalidation leaves a change record."""

_MARKER: Final = (
    r"['~]|!(?:UUID|Decimal|date|time|datetime|timedelta|PosixPath|ipaddress\.\w+)\.|!(?=\w+$)"
)
_SCALAR: Final = re.compile(rf"(?:{_MARKER})?([\w.%-]*)", re.ASCII)
_ESCAPE: Final = re.compile(r"%([0-9A-F]{1,6})\.")
_INTEGER: Final = re.compile(r"'?-?[0-9]+")
_CONSTANTS: Final = frozenset(map(encode_argument, (None, True, False)))
# Each key costs a command, so rare forms are left out beyond these counts.
_MAX_WITH_DECIMALS: Final = 3
_MAX_WITH_CONSTANTS: Final = 16
_MAX_KEYS: Final = 32
_MAX_RECORDS: Final = 4


class Part(NamedTuple):
    """A piece of a key.

    Attributes:
        text: An encoded argument, or fixed text.
        known: The known classes of the argument's parameter. Fixed text has None.
        is_string: Whether the parameter's annotation allows only strings.
    """

    text: str
    known: Collection[type] | None = None
    is_string: bool = False


def keys_alike(parts: Sequence[Part], on_limit: Callable[[], None]) -> Forms:
    """Return the keys for all forms of the arguments. Call ``on_limit`` if there are too many."""
    choices = _choices(parts)
    if math.prod(map(len, choices)) <= _MAX_KEYS:
        keys = ["".join(each) for each in product(*choices)]
        recorded = keys if len(keys) <= _MAX_RECORDS else _likeliest_keys(parts, choices)
        return {key: key in recorded for key in keys}
    on_limit()
    as_given = [part.text for part in parts]
    as_text = [forms[0] for forms in choices]
    as_typed = [
        text if known is None else _forms(text, {*known} - {str} or known or {int})[0]
        for text, known, _ in parts
    ]
    return {"".join(each): True for each in (as_given, as_text, as_typed)}


def typed_form(parts: Sequence[Part]) -> str | None:
    """Return the form that every invalidation of a call records, unless it records this one too."""
    choices = _choices(parts)
    if math.prod(map(len, choices)) <= _MAX_RECORDS:
        return None
    as_given, as_typed, first_as_text, _ = _likeliest_keys(parts, choices)
    return None if as_given in (as_typed, first_as_text) else as_typed


def _choices(parts: Sequence[Part]) -> list[list[str]]:
    """Return the forms of each part, without the rare ones if there would be too many keys."""
    for limit in (_MAX_WITH_DECIMALS, _MAX_WITH_CONSTANTS, _MAX_KEYS):
        choices = [_likely_forms(text, known, limit) for text, known, _ in parts]
        if math.prod(map(len, choices)) <= limit:
            break
    return choices


def _likeliest_keys(parts: Sequence[Part], choices: Sequence[list[str]]) -> list[str]:
    """Return the key as given, and with none, the first and all of its numbers as text.

    A UUID or a date counts as a number. The first one is usually the id from a URL. A later one
    with the annotation ``str`` is text in all three.
    """
    as_given = [part.text for part in parts]
    as_typed = as_given.copy()
    strings: dict[int, str] = {}
    for index, (part, forms) in enumerate(zip(parts, choices, strict=True)):
        string, *others = forms
        if not others:
            continue
        if strings and part.is_string and part.text not in _CONSTANTS:
            as_typed[index] = string
            strings[index] = string
            continue
        preferred = _forms(part.text, {*(part.known or ())} - {str})
        as_typed[index] = next((form for form in preferred if form in others), others[0])
        if printing_as(_printed(string, ()) or "", PARSERS.keys() - {str}):
            strings[index] = string
    first_as_text = as_typed.copy()
    if strings:
        first = min(strings)
        first_as_text[first] = strings[first]
    all_as_text = [strings.get(index, text) for index, text in enumerate(as_given)]
    return ["".join(each) for each in (as_given, as_typed, first_as_text, all_as_text)]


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
    forms += map(encode_argument, parse_addresses(text, classes))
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
