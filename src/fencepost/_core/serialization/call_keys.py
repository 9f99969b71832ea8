"""Build cache keys and lock names from the arguments of a call.

Unequal arguments never produce the same key. Each type has its own marker, and separators are
escaped inside values. Arguments are bound to the signature first, so ``f(1)`` and ``f(x=1)`` produce
the same key. The encoding is part of the stored format and must not change.
"""

from __future__ import annotations

import collections
import datetime
import decimal
import enum
import inspect
import pathlib
import re
import string
import sys
import types
import uuid
from collections.abc import Callable, Mapping
from typing import Any, Final

from fencepost._core.serialization.addresses import address_text
from fencepost._core.serialization.dates import Standard
from fencepost._core.serialization.hints import field_names, lazy_signature
from fencepost._core.serialization.values import to_standard
from fencepost.errors import Refused

_NEEDS_ESCAPE: Final = re.compile(r"[^A-Za-z0-9_.]")
_SEPARATORS: Final = ":/|,;= "
_TOO_DEEP: Final = "an argument is nested too deeply to be part of a key"
_PRINTABLE_URLS: Final = ("httpx.URL", "starlette.datastructures.URL")  # str() hides no part.
_UNORDERED_EQUALITY: Final[tuple[object, ...]] = (
    dict.__eq__,
    Mapping.__eq__,
    collections.Counter.__eq__,
    types.MappingProxyType.__eq__,
)


def encode_argument(value: Any) -> str:
    """Return the text that represents ``value`` in a key.

    Raises:
        Refused: The value has no identity that is the same in every process.
    """
    try:
        return _encode(value)
    except RecursionError:
        raise Refused(_TOO_DEEP) from None


def encode_without_addresses(value: Any) -> str:
    """Encode like ``encode_argument``, but refuse a value that contains a URL or another address.

    A lock's name and a closure's origin have a fallback for a refused value. Processes of all
    releases must agree on both, so the set of values that they refuse must never change.
    """
    try:
        return _encode_without_addresses(value)
    except RecursionError:
        raise Refused(_TOO_DEEP) from None


def _encoder(*, addresses: bool) -> Callable[[Any], str]:
    """Return a function that encodes a value and its parts. Methods would make that slower."""

    def encode(value: Any) -> str:
        kind = type(value)
        if kind is int:
            try:
                return str(value)
            except ValueError:
                raise Refused("an integer has too many digits to be part of a key") from None
        if kind is str:
            return _encode_string(value)
        if value is None or kind is bool:
            return f"!{value}"
        if isinstance(value, enum.Enum):
            # A flag is encoded by value, because bits without a member have no name.
            member = str(value.value if isinstance(value, enum.Flag) else value.name)
            return f"!{_class_name(kind)}.{_escape(member)}"
        if kind is float:
            return f"~{_escape(repr(value))}"
        if kind is bytes:
            return f"!b.{value.hex()}"
        if kind in (Standard.datetime, Standard.date, datetime.time):
            # Two zones can have the same offset today and different offsets after date arithmetic.
            zone = getattr(getattr(value, "tzinfo", None), "key", None) or "UTC"
            suffix = ("" if zone == "UTC" else f"[{zone}]") + "[fold]" * getattr(value, "fold", 0)
            return f"!{kind.__name__}.{_escape(value.isoformat() + suffix)}"
        if kind in (uuid.UUID, decimal.Decimal, datetime.timedelta, pathlib.PosixPath):
            return f"!{kind.__name__}.{_escape(str(value))}"
        if kind is tuple:
            return f"({','.join(map(encode, value))})"
        if kind is list:
            return f"[{','.join(map(encode, value))}]"
        if kind in (set, frozenset):
            return f"<{','.join(sorted(map(encode, value)))}>"
        return encode_object(value)

    def encode_object(value: Any) -> str:
        kind: Any = type(value)
        name = _class_name(kind)
        if isinstance(value, type):
            if "<locals>" not in value.__qualname__:
                return f"!class.{_class_name(value)}"
        elif callable(cache_key := getattr(value, "__cache_key__", None)):
            return f"@{name}.{encode(cache_key())}"
        elif isinstance(value, str):
            # Templates escape a plain string but not one that is marked as safe HTML.
            marker = f"@{name}." if hasattr(value, "__html__") else ""
            return marker + _encode_string(str.__str__(value))
        elif isinstance(value, Mapping):
            if (pairs := _ordered_pairs(value)) is not None:
                return f"@{name}.{encode(pairs)}"
            items = sorted(f"{encode(key)}={encode(item)}" for key, item in value.items())
            return f"*({','.join(items)})"
        elif isinstance(value, tuple) and hasattr(value, "_fields"):
            return f"@{name}.{encode(tuple(value))}"
        elif (
            (names := field_names(kind)) is not None
            and kind.__eq__ is not object.__eq__
            and not hasattr(kind, "__mapper__")  # Reading an ORM row's fields can run queries.
        ):
            fields = {field: getattr(value, field) for field in names}
            if hasattr(value, "model_fields_set"):
                fields["__pydantic_fields_set__"] = value.model_fields_set
            return f"@{name}.{encode(getattr(value, '__dict__', {}) | fields)}"
        elif (standard := to_standard(value)) is not None:
            return encode(standard)
        elif isinstance(value, int | float):
            return encode(int.__int__(value) if isinstance(value, int) else float.__float__(value))
        if addresses and (address := address_text(value)) is not None:
            return f"!{_escape(address)}"
        raise Refused(
            f"a {kind.__qualname__} cannot be part of a key; if the argument affects the result"
            f"{_remedy(kind)}. If the argument has no effect on the result, pass a key template "
            "that names all other arguments, after a prefix that no other function uses"
        )

    return encode


_encode: Final = _encoder(addresses=True)
_encode_without_addresses: Final = _encoder(addresses=False)


def _remedy(kind: type) -> str:
    """Return how a refused argument can enter a key, without putting a secret in the logs."""
    hashed = "pass a key function that returns its own prefix and a SHA-256 hash of"
    if hasattr(kind, "get_secret_value"):
        return f", {hashed} get_secret_value() and the other arguments"
    if _class_name(kind) in _PRINTABLE_URLS:
        return (
            " and holds no password or token, call with str(url). Keys appear in logs, so for a "
            f"secret URL, {hashed} str(url) and the other arguments"
        )
    return (
        ", define __cache_key__() on its class, "
        "or call with its primary key or its contents as plain values"
    )


def _ordered_pairs(mapping: Any) -> list[Any] | None:
    """Return every item of a multi-valued or ordered mapping, or None for an ordinary mapping."""
    for method in ("multi_items", "lists"):  # Starlette and httpx; Django and Werkzeug.
        if hasattr(type(mapping), method):
            return list(getattr(mapping, method)())
    pairs = list(mapping.items())
    if type(mapping).__eq__ in _UNORDERED_EQUALITY and len(dict(pairs)) == len(pairs):
        return None
    return pairs


def _encode_string(text: str) -> str:
    escaped = _escape(text)
    # The quote keeps "42" apart from 42, and makes the empty string visible.
    return escaped if escaped[:1].isalpha() or escaped[:1] == "_" else f"'{escaped}"


def _escape(text: str) -> str:
    return _NEEDS_ESCAPE.sub(lambda match: f"%{ord(match[0]):X}.", text)


def _class_name(cls: type) -> str:
    return f"{cls.__module__}.{cls.__qualname__}"


def function_name(function: Any) -> str:
    """Return the dotted name by which other modules would import a callable."""
    while not hasattr(function, "__qualname__"):  # It is a partial or a callable object.
        function = getattr(function, "func", type(function))
    module = getattr(function, "__module__", None)
    if module in ("__main__", "__mp_main__"):
        main = sys.modules.get(module)
        spec = getattr(main, "__spec__", None)
        module = spec.name if spec else pathlib.Path(getattr(main, "__file__", "") or module).stem
    return f"{module}.{function.__qualname__}"


class CallSignature:
    """Binds the arguments of a call to the parameter names of one function."""

    def __init__(self, function: Callable[..., Any]) -> None:
        self.name = function_name(function)
        try:
            self.signature = lazy_signature(function)
        except (TypeError, ValueError):
            raise Refused(f"{function!r} has no signature; wrap it in a function") from None
        self.parameters = self.signature.parameters
        positional = all(p.kind <= p.POSITIONAL_OR_KEYWORD for p in self.parameters.values())
        self.arity = len(self.parameters) if positional else -1
        """The number of positional arguments that leaves nothing to bind, or -1."""

    def bind(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> inspect.BoundArguments:
        """Bind a call and fill in its defaults."""
        try:
            bound = self.signature.bind(*args, **kwargs)
        except TypeError as error:
            raise TypeError(f"{self.name}: {error}") from None
        bound.apply_defaults()
        return bound

    def arguments(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> dict[str, Any]:
        """Return the value of every parameter, in the order of the signature."""
        if not kwargs and len(args) == self.arity:
            return dict(zip(self.parameters, args, strict=True))
        return self.bind(args, kwargs).arguments


class KeyTemplate:
    """A template such as ``"invoice:{number}"`` whose fields are parameters of a function.

    Args:
        function: The function whose calls fill in the template.
        template: The template. ``{{`` and ``}}`` are literal braces.
        encode: Converts each argument to text.

    Raises:
        Refused: A field is not a bare parameter name, or two fields have no separator.
    """

    def __init__(
        self,
        function: Callable[..., Any],
        template: str,
        encode: Callable[[Any], str] = encode_argument,
    ) -> None:
        self._signature = CallSignature(function)
        self._encode = encode
        self.fields: list[str] = []
        self.literals = [""]
        """The text before, between and after the fields."""
        subject = f"the template {template!r} of {self._signature.name}"
        try:
            parsed = list(string.Formatter().parse(template))
        except ValueError as error:
            raise Refused(f"{subject} is malformed: {error}") from None
        for text, name, spec, conversion in parsed:
            self.literals[-1] += text
            if name is None:
                continue
            if spec or conversion or name not in self._signature.parameters:
                raise Refused(
                    f"{subject} has the invalid field {{{name}}}; to use an attribute, make it a "
                    "parameter of its own instead of naming the whole object. A field must be the "
                    f"bare name of a parameter: {', '.join(self._signature.parameters)}"
                )
            if self.fields and not set(_SEPARATORS) & set(self.literals[-1]):
                raise Refused(
                    f"{subject} needs one of {_SEPARATORS!r} before {{{name}}}; without a "
                    "separator, two calls could share a key"
                )
            self.fields.append(name)
            self.literals.append("")
        positions = map(list(self._signature.parameters).index, self.fields)
        self._parts = tuple(zip(positions, self.literals[1:], strict=True))

    def __call__(self, /, *args: Any, **kwargs: Any) -> str:
        """Return the template filled in with the arguments of a call."""
        if kwargs or len(args) != self._signature.arity:
            args = tuple(self._signature.arguments(args, kwargs).values())
        key = self.literals[0]
        for position, literal in self._parts:
            key += self._encode(args[position]) + literal
        return key
