"""Build cache keys and lock names from the arguments of a call.

A key has each argument as it prints, so ``42`` and ``"42"`` have one key. The exact encoding keeps
them apart, with a marker for each type. Arguments are bound to the signature first, so ``f(1)`` and
``f(x=1)`` produce the same key. Keys and lock names are part of the stored format.
"""

import collections
import contextlib
import datetime
import decimal
import enum
import functools
import hashlib
import inspect
import ipaddress
import operator
import pathlib
import pickle
import re
import string
import sys
import types
import typing
import uuid
from collections.abc import Callable, Mapping, Sequence
from numbers import Integral
from typing import Any, Final

from fencepost._serialization.dates import Standard, replaced_class
from fencepost._serialization.hints import field_names, lazy_signature, resolve_hints
from fencepost._serialization.values import to_standard
from fencepost.errors import Refused

_NEEDS_ESCAPE: Final = re.compile(r"[^A-Za-z0-9_.]")
_SEPARATORS: Final = ":/|,;= "
INTEGER: Final = re.compile("-?[0-9]+")
_PRINTED: Final = (
    *(str, int, float, uuid.UUID, decimal.Decimal, pathlib.PurePath, Standard.date, datetime.time),
    *(ipaddress.IPv4Address, ipaddress.IPv6Address, ipaddress.IPv4Network, ipaddress.IPv6Network),
)
_MAX_LAYOUTS: Final = 256
_TOO_DEEP: Final = "an argument is nested too deeply to be part of a key"
_PRINTABLE_URLS: Final = ("httpx.URL", "starlette.datastructures.URL")  # str() hides no part.
_UNORDERED_EQUALITY: Final[tuple[object, ...]] = (
    dict.__eq__,
    frozendict.__eq__,
    Mapping.__eq__,
    collections.Counter.__eq__,
    types.MappingProxyType.__eq__,
)


def separators_of(literals: Sequence[str]) -> str:
    """Return the characters that are escaped in the arguments between these fixed texts."""
    return "".join(sorted({":", *"".join(literals)}.intersection(_SEPARATORS)))


def integer_fields(literals: Sequence[str]) -> set[int]:
    """Return the numbers of the fields that must be integers, because no separator divides them."""
    gaps = enumerate(literals[1:-1])
    return {n + side for n, text in gaps if set(text).isdisjoint(_SEPARATORS) for side in (0, 1)}


@functools.cache
def printer(separators: str) -> Callable[[Any], str]:
    """Return the function that gives an argument's text in a key.

    Two strings never get the same text, and no text of a scalar contains one of ``separators``.
    The function raises ``Refused`` for a value that has no identity across processes.
    """
    unsafe = re.compile(rf"[{separators}\x00-\x1f\ud800-\udfff]|^!|%(?=[0-9A-F]+\.)")

    def encode(value: Any) -> str:
        kind = type(value)
        if kind is str:
            if value.isalnum():
                return value  # type: ignore[no-any-return]
            return f"!{url_text(value)}" if "://" in value else unsafe.sub(_escape_match, value)
        if kind is int:
            try:
                return str(value)
            except ValueError:
                raise Refused("an integer has too many digits to be part of a key") from None
        if value is None or kind is bool:
            return f"!{value}"
        if isinstance(value, enum.Enum):
            member = value._value_  # This is faster than .value.
            return encode(member if isinstance(member, (str, int)) else value.name)
        if isinstance(value, _PRINTED) and not hasattr(kind, "__cache_key__"):
            return encode(str.__str__(value if isinstance(value, str) else str(value)))
        return _encode_other(value, encode, exact=False)

    return encode


def encode_exactly(value: Any) -> str:
    """Encode a value as a string. Two values get the same one only if they are equal and of one type.

    Raises:
        Refused: The value has no identity that is the same in every process.
    """
    kind = type(value)
    if value is None or kind in (str, bool, float):
        return ascii(value)
    if kind is int:
        return hex(value)  # It has no limit on the digits.
    if isinstance(value, enum.Enum):
        # A flag is encoded by value, because bits without a member have no name.
        return (
            f"!{_class_name(kind)}.{value.value if isinstance(value, enum.Flag) else value._name_}"
        )
    if kind in (Standard.datetime, Standard.date, datetime.time):
        # Two zones can have the same offset today and different offsets after date arithmetic.
        zone = getattr(getattr(value, "tzinfo", None), "key", None) or "UTC"
        return f"!{value.isoformat()}[{zone}]{getattr(value, 'fold', 0)}"
    if kind in (uuid.UUID, decimal.Decimal, pathlib.PosixPath, pathlib.PurePosixPath):
        return f"!{kind.__name__}.{str(value)!a}"
    return _encode_other(value, encode_exactly, exact=True)


def _encode_other(value: Any, encode: Callable[[Any], str], *, exact: bool) -> str:
    """Encode a value that is no ordinary scalar, and its parts with ``encode``."""
    kind: type = type(value)
    if kind is bytes:
        return f"!b.{value.hex()}"
    if kind is datetime.timedelta:
        return f"!timedelta.{_escape(str(value))}"
    try:
        if record := _record_class(kind):
            name, fields = record
            text = ",".join([f"{field}={encode(getattr(value, field))}" for field in fields])
            # Other attributes come and go, so an invalidation must not depend on them.
            return f"@{name}.*({text}){_other_attributes(value, fields) if exact else ''}"
        if kind is tuple:
            return f"({','.join(map(encode, value))})"
        if kind is list:
            return f"[{','.join(map(encode, value))}]"
        if kind in (set, frozenset):
            return f"<{','.join(sorted(map(encode, value)))}>"
        return _encode_object(value, encode, exact=exact)
    except RecursionError:
        raise Refused(_TOO_DEEP) from None


def _encode_object(value: Any, encode: Callable[[Any], str], *, exact: bool) -> str:
    kind: Any = type(value)
    name = _class_name(kind)
    if isinstance(value, type):
        if "<locals>" not in value.__qualname__:
            return f"!class.{_class_name(value)}"
    elif kind is sentinel:
        with contextlib.suppress(pickle.PicklingError):
            pickle.dumps(value)  # This succeeds only if its module has it under its name.
            return f"!sentinel.{value.__module__}.{_escape(value.__name__)}"
    elif callable(cache_key := getattr(value, "__cache_key__", None)):
        return f"@{name}.{encode(cache_key())}"
    elif isinstance(value, Mapping):
        if (pairs := _ordered_pairs(value)) is not None or exact:  # A function can see the order.
            return f"@{name}.{encode(pairs or [*value.items()])}"
        items = sorted(f"{encode(key)}={encode(item)}" for key, item in value.items())
        return f"*({','.join(items)})"
    elif isinstance(value, tuple) and hasattr(value, "_fields"):
        return f"@{name}.{encode(tuple(value))}"
    elif (standard := _standard_form(value)) is not None:
        marker = f"@{name}.{getattr(value, 'dtype', '')}."  # NumPy keeps a unit in the dtype.
        return marker * (exact and not replaced_class(kind)) + encode(standard)
    if (address := address_text(value)) is not None:
        return f"!{_escape(address)}"
    if callable(getattr(kind, "cursor", None)):
        raise Refused(
            f"a {kind.__qualname__} cannot be part of a key; if it is a driver's connection, name "
            "its parameter in ignore=, and pass session= a function that returns a SourceView of "
            "it, so that no uncommitted change is cached. Otherwise pass a key function"
        )
    raise Refused(
        f"a {kind.__qualname__} cannot be part of a key; if the argument affects the result"
        f"{_remedy(kind)}. If it is a session, or has no effect on the result, name its "
        "parameter in ignore="
    )


@functools.lru_cache(maxsize=1024)
def _record_class(kind: Any) -> tuple[str, list[str]] | None:
    """Return the name and the fields of a class whose instances are identified by their fields."""
    if (fields := field_names(kind)) is None or kind.__eq__ is object.__eq__:
        return None
    # Reading an ORM row's fields can run queries.
    if hasattr(kind, "__mapper__") or hasattr(kind, "__cache_key__") or issubclass(kind, Mapping):
        return None
    return _class_name(kind), sorted(fields)


def _other_attributes(record: Any, fields: list[str]) -> str:
    """Encode what a record holds beside its fields. A ``cached_property`` counts only as a scalar."""
    text = str(sorted(getattr(record, "model_fields_set", ())))
    attributes = getattr(record, "__dict__", {})
    for name in sorted(attributes.keys() - fields - {"__orig_class__"}):
        is_derived = isinstance(getattr(type(record), name, None), functools.cached_property)
        if not is_derived or isinstance(attributes[name], _PRINTED):
            text += f"{name}={encode_exactly(attributes[name])},"
    return f"<{text}>"


def _standard_form(value: Any) -> Any:
    """Return the value of a subclass or of another library as a standard type, or else None."""
    if isinstance(value, str):
        return str.__str__(value)
    if (standard := to_standard(value)) is None and isinstance(value, int | float):
        return int.__int__(value) if isinstance(value, int) else float.__float__(value)
    return standard


def _remedy(kind: type) -> str:
    """Return how a refused argument can enter a key, without putting a secret in the logs."""
    hashed = "pass a key function that returns its own prefix and a SHA-256 hash of"
    if hasattr(kind, "get_secret_value"):
        return f", {hashed} get_secret_value() and the other arguments"
    if kind is sentinel:
        return ", assign it to a global variable of the same name"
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


def _escape(text: str) -> str:
    return _NEEDS_ESCAPE.sub(_escape_match, text)


def _escape_match(match: re.Match[str]) -> str:
    return f"%{ord(match[0]):X}."


def _class_name(cls: type) -> str:
    return f"{cls.__module__}.{cls.__qualname__}"


def function_name(function: Any) -> str:
    """Return the dotted name by which other modules would import a callable."""
    layers = 0
    while not hasattr(function, "__qualname__"):  # It is a partial or a callable object.
        layers += 1
        is_endless = layers > 20  # A mock invents another "func" each time.
        function = type(function) if is_endless else getattr(function, "func", type(function))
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
        except (TypeError, ValueError) as error:  # Python cannot defer an f-string, for example.
            raise Refused(
                f"the signature of {function!r} cannot be read: {error}; if an annotation computes "
                "with a name that is imported under TYPE_CHECKING, import it at run time. "
                "Otherwise correct the annotation, or wrap the callable in a function"
            ) from None
        self.parameters = self.signature.parameters
        positional = all(p.kind <= p.POSITIONAL_OR_KEYWORD for p in self.parameters.values())
        self.arity = len(self.parameters) if positional else -1
        """The number of positional arguments that leaves nothing to bind, or -1."""
        self._names = tuple(self.parameters)
        parameters = self.parameters.values()
        self._defaults = {p.name: p.default for p in parameters if p.default is not p.empty}
        self._default_values = tuple(self._defaults.values())
        self.is_variadic = any(p.kind in (p.VAR_POSITIONAL, p.VAR_KEYWORD) for p in parameters)
        self._keyword_only = [p.name for p in parameters if p.kind is p.KEYWORD_ONLY]
        self._layouts: dict[tuple[object, ...], Callable[[tuple[Any, ...]], Sequence[Any]]] = {}
        """By a call's number of positional arguments and its keywords, what puts its values in order."""

    def bind(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> inspect.BoundArguments:
        """Bind a call and fill in its defaults."""
        try:
            bound = self.signature.bind(*args, **kwargs)
        except TypeError as error:
            raise TypeError(f"{self.name}: {error}") from None
        bound.apply_defaults()
        return bound

    def values(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Sequence[Any]:
        """Return the value of every parameter, in the order of the signature."""
        if not kwargs and len(args) == self.arity:
            return args
        if self.is_variadic:
            return [*self.bind(args, kwargs).arguments.values()]
        form = (len(args), *kwargs)
        if (arrange := self._layouts.get(form)) is None:
            if len(self._layouts) >= _MAX_LAYOUTS:
                self._layouts.clear()
            self.bind(args, kwargs)  # It raises if the arguments do not fit.
            sources = [*self._names[: len(args)], *kwargs, *self._defaults]
            arrange = self._layouts[form] = _picker([*map(sources.index, self._names)])
        return arrange((*args, *kwargs.values(), *self._default_values))

    def apply[R](self, callback: Callable[..., R], values: Sequence[Any]) -> R:
        """Call a function that takes the same parameters, with a result of ``values()``."""
        if self.arity >= 0:
            return callback(*values)
        if self.is_variadic:
            arguments: Any = dict(zip(self._names, values, strict=True))
            bound = inspect.BoundArguments(self.signature, arguments)
            return callback(*bound.args, **bound.kwargs)
        split = -len(self._keyword_only)
        return callback(
            *values[:split], **dict(zip(self._keyword_only, values[split:], strict=True))
        )

    def arguments(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> dict[str, Any]:
        """Return the value of every parameter by its name."""
        return dict(zip(self._names, self.values(args, kwargs), strict=True))


def _picker(positions: list[int]) -> Callable[[tuple[Any, ...]], Sequence[Any]]:
    """Return the function that picks items from a tuple. It gives a tuple even for one position."""
    if len(positions) == 1:
        return operator.itemgetter(slice(positions[0], positions[0] + 1))
    return operator.itemgetter(*positions)


class KeyTemplate:
    """A template such as ``"invoice:{number}"`` whose fields are parameters of a function.

    Args:
        function: The function whose calls fill in the template.
        template: The template. ``{{`` and ``}}`` are literal braces.
        encode: Converts each argument to text. The default is that of cache keys.

    Raises:
        Refused: A field is not a bare parameter name, or two calls could get the same text.
    """

    def __init__(
        self,
        function: Callable[..., Any],
        template: str,
        encode: Callable[[Any], str] | None = None,
    ) -> None:
        self._signature = CallSignature(function)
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
            if self.fields and not self.literals[-1].strip(string.digits):
                raise Refused(
                    f"{subject} needs one of {_SEPARATORS!r} before {{{name}}}; without a "
                    "separator, two calls could share a key"
                )
            self.fields.append(name)
            self.literals.append("")
        encoders = [encode or printer(separators_of(self.literals))] * len(self.fields)
        for number in integer_fields(self.literals):
            name = self.fields[number]
            problem = (
                f"{subject} needs an integer for {{{name}}}, or two calls could share a key; "
                f"for other values, put one of {_SEPARATORS!r} between the fields"
            )
            if not _admits_only_integers(resolve_hints(function).get(name)):
                raise Refused(problem)
            encoders[number] = functools.partial(_integer_text, encoders[number], problem)
        positions = map(list(self._signature.parameters).index, self.fields)
        self._parts = tuple(zip(positions, encoders, self.literals[1:], strict=True))

    def __call__(self, /, *args: Any, **kwargs: Any) -> str:
        """Return the template filled in with the arguments of a call."""
        return self.fill(self._signature.values(args, kwargs))

    def fill(self, values: Sequence[Any]) -> str:
        """Return the template filled in from the values of all parameters."""
        key = self.literals[0]
        for position, encode, literal in self._parts:
            key += encode(values[position]) + literal
        return key or "!"  # A key cannot be empty, and no argument has this text.


def _admits_only_integers(hint: Any) -> bool:
    """Return false if an annotation names another class. Otherwise each call is checked."""
    kinds = typing.get_args(hint) if isinstance(hint, types.UnionType) else [hint]
    named = [each for each in kinds if isinstance(each, type) and each not in (Any, object)]
    return all(each is not bool and issubclass(each, Integral) for each in named)


def _integer_text(encode: Callable[[Any], str], problem: str, value: Any) -> str:
    if not INTEGER.fullmatch(text := encode(value)):  # An id from a URL arrives as text.
        raise Refused(problem)
    return text


# -- Represent URLs, IP addresses and named email addresses in a key.

_MODULES: Final = ("ipaddress", "pydantic.networks", "pydantic_core._pydantic_core")


def address_text(value: Any) -> str | None:
    """Return the text that identifies an address, or else None."""
    cls: type = type(value)
    base = _library_class(cls)  # A subclass may print only a part of the address.
    if base is None:
        return None
    if base.__module__ == "ipaddress":
        return f"ipaddress.{base.__name__}.{base.__str__(value)}"
    if hasattr(base, "unicode_string"):
        return url_text(base.__str__(value))
    if base.__name__ == "NameEmail":
        return f"NameEmail.{(value.name, value.email)!a}"
    return None


def url_text(url: str) -> str:
    """Hash a URL. Keys appear in logs, and any part of a URL can be a password or a token."""
    return f"url.{hashlib.sha256(url.encode(errors='surrogatepass')).hexdigest()[:32]}"


@functools.lru_cache(maxsize=1024)
def _library_class(cls: type) -> Any:
    """Return the class, or its nearest base, that a library of addresses defines, or else None."""
    return next((base for base in cls.__mro__ if base.__module__ in _MODULES), None)
