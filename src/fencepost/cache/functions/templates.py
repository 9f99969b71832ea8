"""Templates as an application fills them in, with an f-string.

A tag is filled in the same way, since two values that share a tag only cause an extra load. A key
must keep all values apart, so it escapes them, and a key from an f-string may name no entry.
An invalidation of such a key therefore also removes the entries that it can stand for.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

from fencepost._core.serialization.call_keys import CallSignature, encode_argument
from fencepost.cache.arguments import MAX_TAG_CHARS
from fencepost.cache.functions.forms import Forms, Part, keys_alike, typed_form
from fencepost.cache.functions.parameters import PARSERS, Parameters, printing_as

_TAG_FIELD: Final = re.compile(r"(?<!\{)\{([^\W\d]\w*)(?:[.\[!:][^{}]*)?\}")
_INTEGER: Final = re.compile(r"-?[0-9]+")
_STRING: Final = re.compile(
    r"(?!(?:None|True|False)$|'[A-Za-z_])['A-Za-z_](?:[A-Za-z0-9_.]|%[0-9A-F]+\.)*"
)
_OTHER_TYPE: Final = re.compile(r"[!~(\[<@*][^ ]*")
_BETWEEN_ARGUMENTS: Final = re.compile(r"([(),]|\w+=)")
_VALUE_AS_TEXT: Final = re.compile(r"'.|(?:None|True|False)$|[0-9a-f]{8}%2D")
_ID_AS_TEXT: Final = re.compile(r"'[0-9]+$|'?[0-9a-f]{8}%2D")
_MAX_MEANINGS: Final = 256


def tag_filler(
    signature: CallSignature, tags: tuple[str, ...], warn: Callable[[str], None]
) -> Callable[..., list[str]] | None:
    """Return a function that gives ``tags`` and their filled-in forms, or None if none has a field."""
    templates = []
    for tag in tags:
        fields = set(_TAG_FIELD.findall(tag))
        if unknown := sorted(fields - signature.parameters.keys()):
            warn(
                f"the tag {tag!r} is not filled in, because {signature.name} has no parameter "
                f"{unknown[0]!r}"
            )
        elif fields:
            templates.append(tag)

    def tags_of(*args: Any, **kwargs: Any) -> list[str]:
        arguments, filled = signature.arguments(args, kwargs), list(tags)
        for template in templates:
            tag = ""
            with contextlib.suppress(AttributeError, LookupError, TypeError, ValueError):
                tag = template.format_map(arguments)
            if 0 < len(tag) <= MAX_TAG_CHARS:
                filled.append(tag)
            else:
                warn(f"the arguments of {signature.name} do not fit the tag {template!r}")
        return filled

    return tags_of if templates else None


class KeyShape(NamedTuple):
    """The key template of the function ``name``."""

    name: str
    literals: Sequence[str]
    fields: Sequence[str]
    parameters: Parameters

    def could_build(self, key: str, *, prefix: bool) -> bool | None:
        """Return whether the fields of a key or a prefix are encoded, or None for another shape."""
        if (values := self._split(key, prefix)) is None:
            return None
        return all(
            (prefix and not text) or _is_encoded(text, self.parameters.classes(name))
            for name, text in zip(self.fields, values, strict=True)
        )

    def meanings(self, key: str) -> list[str]:
        """Return the keys of the calls whose arguments an f-string would turn into ``key``."""
        values = self._split(key, False)
        if not values or any(each in values[-1] for each in self.literals[1:-1]):
            return []  # The key does not show where each field ends.
        keys = [self.literals[0]]
        for name, text, literal in zip(self.fields, values, self.literals[1:], strict=True):
            forms = _encodings(text, self.parameters.classes(name))
            keys = [start + form + literal for start in keys for form in forms][:_MAX_MEANINGS]
        return keys

    def forms(self, key: str, warn: Callable[[str], None], same_row: bool = False) -> Forms:
        """Return the keys of the calls whose arguments print like those in ``key``.

        ``same_row`` leaves out the calls that may mean another row, which has its own revisions.
        """
        if (values := self._split(key, False)) is None:
            return {}
        message = (
            f"an invalidation of {self.name} may miss calls that mix strings and numbers, because "
            "its key has too many arguments; always pass the same types, or use a tag"
        )
        return keys_alike(self._parts(values, same_row), lambda: warn(message))

    def typed_form(self, key: str) -> str | None:
        """Return the key whose change record counts for ``key``, if that may get none of its own."""
        values = self._split(key, False)
        if values is None or not any(map(self._may_be_rare, self.fields, values)):
            return None
        return typed_form(self._parts(values, False))

    def _may_be_rare(self, name: str, text: str) -> bool:
        """Return whether an argument can make a form rare. This is much faster than listing forms."""
        parameters = self.parameters
        if parameters.is_variadic(name):
            return any(map(_VALUE_AS_TEXT.match, _BETWEEN_ARGUMENTS.split(text)))
        if len(self.fields) == 1 or text == "!None":
            return False
        if _ID_AS_TEXT.match(text):
            return name != self.fields[0] and not parameters.is_string(name)
        if _VALUE_AS_TEXT.match(text):
            return True
        classes = parameters.classes(name) - {str}
        if _STRING.fullmatch(text):
            return bool(classes)  # It may stand for an enum or a path.
        if _INTEGER.fullmatch(text):
            classes.add(int)
        return parameters.is_string(name) or len(classes) > 1

    def _parts(self, values: Sequence[str], same_row: bool) -> list[Part]:
        parts = [Part(self.literals[0])]
        for name, text, literal in zip(self.fields, values, self.literals[1:], strict=True):
            classes = self.parameters.classes(name) | self.parameters.enums
            pieces = _BETWEEN_ARGUMENTS.split(text) if self.parameters.is_variadic(name) else [text]
            varies = not same_row or self.parameters.has_one_meaning(name)
            is_string = self.parameters.is_string(name)
            parts += [Part(piece, classes if varies else None, is_string) for piece in pieces]
            parts.append(Part(literal))
        return parts

    def _split(self, key: str, prefix: bool) -> list[str] | None:
        if not key.startswith(self.literals[0]):
            return None
        rest, values = key.removeprefix(self.literals[0]), []
        for literal in self.literals[1:-1]:
            value, found, rest = rest.partition(literal)
            if not (found or prefix):
                return None
            values.append(value)
        if not (prefix or rest.endswith(self.literals[-1])):
            return None
        values.append(rest.removesuffix(self.literals[-1]))
        return values


def _encodings(text: str, classes: set[type]) -> list[str]:
    """Return the encoded form of each value of ``classes``, or of any class, that prints as ``text``."""
    if not classes <= {bool, *PARSERS}:
        return []
    values = [None, True, False, *printing_as(text, classes - {bool} or PARSERS)]
    return [encode_argument(value) for value in values if str(value) == text]


def _is_encoded(text: str, classes: set[type]) -> bool:
    if _INTEGER.fullmatch(text):
        return classes == {int}  # The string "17" has another key.
    if _STRING.fullmatch(text):
        return classes <= {str, int} or text[0] == "'"
    return text == "!None" or (classes != {str} and _OTHER_TYPE.fullmatch(text) is not None)
