"""Templates as an application fills them in, with an f-string.

A tag is filled in the same way, since two values that share a tag only cause an extra load. A key
must keep all values apart, so it escapes them, and a key from an f-string may name no entry.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

from fencepost._core.call_keys import CallSignature
from fencepost.cache.arguments import MAX_TAG_CHARS
from fencepost.cache.functions.parameters import Parameters

_TAG_FIELD: Final = re.compile(r"(?<!\{)\{([^\W\d]\w*)(?:[.\[!:][^{}]*)?\}")
_INTEGER: Final = re.compile(r"-?[0-9]+")
_STRING: Final = re.compile(
    r"(?!(?:None|True|False)$|'[A-Za-z_])['A-Za-z_](?:[A-Za-z0-9_.]|%[0-9A-F]+\.)*"
)
_OTHER_TYPE: Final = re.compile(r"[!~(\[<@*][^ ]*")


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
        return all(
            (prefix and not text) or _is_encoded(text, self.parameters.classes(name))
            for name, text in zip(self.fields, values, strict=True)
        )


def _is_encoded(text: str, classes: set[type]) -> bool:
    if _INTEGER.fullmatch(text):
        return classes == {int}  # The string "17" has another key.
    if _STRING.fullmatch(text):
        return classes <= {str, int} or text[0] == "'"
    return text == "!None" or (classes != {str} and _OTHER_TYPE.fullmatch(text) is not None)
