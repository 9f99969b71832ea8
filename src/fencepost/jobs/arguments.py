"""Convert decoded job arguments to a function's annotations, and check them before sending."""

from __future__ import annotations

import contextlib
import functools
import inspect
import typing
from collections.abc import Callable, Sequence
from typing import Any, Final

import msgspec

from fencepost._core.exact import ExactFormat
from fencepost._core.hints import declared_types, field_names, resolve_hints
from fencepost._core.values import LossLog, differences
from fencepost.errors import Refused
from fencepost.jobs.changed_classes import rebuild
from fencepost.jobs.log import log
from fencepost.jobs.record import Body, Unreadable, error_message, from_plain, unpack
from fencepost.jobs.unknown_fields import declared_fields, unknown_fields

_SCALARS: Final = frozenset({str, int, float, bool, bytes, type(None)})


class ArgumentConverter:
    """The argument types of one task. Create it on first use, when forward references resolve."""

    def __init__(
        self, task: str, function: Callable[..., Any], signature: inspect.Signature
    ) -> None:
        self._task = task
        self._signature = signature
        hints, self._strict = resolve_hints(function), _is_fully_annotated(function)
        self.returns = hints.get("return", Any)
        self._declared = {name: hints.get(name, Any) for name in signature.parameters}
        self._types = {name: _convertible(hint) for name, hint in self._declared.items()}
        self._positional: list[str] = []
        self._keywords: set[str] = set()
        self._var_positional = self._var_keyword = ""
        for name, parameter in signature.parameters.items():
            kind = parameter.kind
            if kind in (parameter.POSITIONAL_ONLY, parameter.POSITIONAL_OR_KEYWORD):
                self._positional.append(name)
            if kind in (parameter.KEYWORD_ONLY, parameter.POSITIONAL_OR_KEYWORD):
                self._keywords.add(name)
            if kind is parameter.VAR_POSITIONAL:
                self._var_positional = name
            if kind is parameter.VAR_KEYWORD:
                self._var_keyword = name
        # Calls that bind and need no conversion, by their keyword names and scalar argument types.
        self._plain_calls: set[tuple[Any, ...]] = set()
        self._exact_formats: dict[str, ExactFormat] = {}
        self._union_members: dict[str, set[Any]] = {}
        self._losses = {
            name: LossLog(f"argument {name!r} of task {task!r}", "annotate its exact type", log)
            for name in signature.parameters
        }

    @functools.cached_property
    def fields(self) -> set[str]:
        """The fields that the annotations declare, at any depth."""
        return declared_fields(self._declared.values())

    def is_plain(self, args: Sequence[Any], kwargs: dict[str, Any]) -> bool:
        """Return whether a call is valid and survives encoding without any conversion.

        Raises:
            Refused: The call does not match the function's signature.
        """
        shape: tuple[Any, ...] = tuple(map(type, args))
        if kwargs:
            shape += (*kwargs, *map(type, kwargs.values()))
        if shape in self._plain_calls:
            return True
        try:
            self._signature.bind(*args, **kwargs)
        except TypeError as error:
            raise Refused(f"invalid arguments for {self._task!r}: {error}") from None
        plain = all(
            type(value) in _SCALARS and self._types[name] in (Any, type(value))
            for name, value in self._with_parameters(args, kwargs)
        )
        if plain and len(self._plain_calls) < 100:
            self._plain_calls.add(shape)
        return plain

    def convert(self, body: Body, dropped: set[str]) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Return the positional and keyword arguments of a decoded job.

        The parts of exact copies that the annotations lack are added to ``dropped``.

        Raises:
            Unreadable: The arguments do not match the signature or the annotations.
        """
        args, kwargs = body.args, body.kwargs
        exact = body.metadata.exact if body.metadata else None
        try:
            if self.is_plain(args, kwargs) and not exact:
                return tuple(args), kwargs
        except Refused as error:
            raise Unreadable(str(error)) from None
        values = []
        for index, (name, value) in enumerate(self._with_parameters(args, kwargs)):
            values.append(self._convert(name, value))
            if exact and index in exact:
                values[index] = self._restore(name, exact[index], values[index], dropped)
        return tuple(values[: len(args)]), dict(zip(kwargs, values[len(args) :], strict=True))

    def _restore(self, name: str, copy: bytes, converted: Any, dropped: set[str]) -> Any:
        """Return the exact copy of an argument, or ``converted`` if the copy no longer fits."""
        format = self._exact_format(name)
        with contextlib.suppress(Exception):
            return format.decode(copy)
        try:
            value = rebuild(format, copy, dropped)
        except Exception:  # An application's constructor may raise anything.
            if any(map(field_names, self._members(name))):  # The handler would get a dict.
                dropped.add(f"the class of {name!r}")
            return converted
        # Only the plain copy is validated, so it wins if the type of a field has changed.
        changes = differences(value, converted)
        fits = all(self._must_preserve(name, old, new) for old, new in changes)
        return value if fits else converted

    def verify(self, record: bytes, sent: Sequence[Any]) -> tuple[dict[int, bytes], list[str]]:
        """Decode a record as a worker would, and compare the result with the ``sent`` values.

        Returns:
            Exact copies of the objects that would arrive altered, such as an instance of a subclass,
            a member of a union or a model with excluded fields. The second value lists the fields
            that a worker with the same annotations would drop.

        Raises:
            Refused: A worker would reject the arguments.
        """
        try:
            body = unpack(record)
            decoded = self._with_parameters(body.args, body.kwargs)
            received = [(name, self._convert(name, value)) for name, value in decoded]
        except Unreadable as error:
            raise Refused(str(error)) from None
        exact: dict[int, bytes] = {}
        dropped: set[str] = set()
        for index, (name, value) in enumerate(received):
            changes = differences(sent[index], value)
            if changes and all(self._must_preserve(name, old, new) for old, new in changes):
                with contextlib.suppress(TypeError, ValueError, RecursionError):
                    exact[index] = self._exact_format(name).encode(sent[index])
                    dropped |= unknown_fields([decoded[index][1]], [sent[index]])
                    continue
            dropped |= unknown_fields([decoded[index][1]], [value])
            # A conversion that the annotation asks for, such as a dict to a model, is not a loss.
            self._losses[name].report(
                (old, new)
                for old, new in changes
                if type(new) in (str, bytes, int, list, dict) or self._must_preserve(name, old, new)
            )
        return exact, sorted(dropped)

    def _must_preserve(self, name: str, sent: object, received: object) -> bool:
        """Return whether a changed value already had a type that its annotation allows."""
        if received is None or isinstance(sent, type(received)):
            return True
        return not self._members(name).isdisjoint(type(sent).__mro__)

    def _members(self, name: str) -> set[Any]:
        """Return the classes in a parameter's annotation, if that is ambiguous in msgpack."""
        if name not in self._union_members:
            ambiguous = self._declared[name] if self._types[name] is Any else Any
            self._union_members[name] = {cls for _, cls in declared_types(ambiguous)} - {object}
        return self._union_members[name]

    def _exact_format(self, name: str) -> ExactFormat:
        if name not in self._exact_formats:
            self._exact_formats[name] = ExactFormat(
                self._declared[name], _reject_other_schema, self._losses[name]
            )
        return self._exact_formats[name]

    def _with_parameters(
        self, args: Sequence[Any], kwargs: dict[str, Any]
    ) -> list[tuple[str, Any]]:
        """Pair each argument of a valid call with the name of its parameter."""
        names = self._positional[: len(args)]
        names += [self._var_positional] * (len(args) - len(names))
        names += [name if name in self._keywords else self._var_keyword for name in kwargs]
        return list(zip(names, (*args, *kwargs.values()), strict=True))

    def _convert(self, name: str, value: Any) -> Any:
        try:
            return msgspec.convert(value, self._types[name], dec_hook=from_plain)
        except Exception as error:  # An application's validator may raise anything.
            implicit_optional = value is None and self._signature.parameters[name].default is None
            # Release 0.1.0 ran these calls unchecked, so they must keep working.
            if implicit_optional or not self._strict or name == self._var_keyword:
                return value
            reason = error_message(error)
            raise Unreadable(f"invalid argument {name!r} for {self._task!r}: {reason}") from None


def _is_fully_annotated(function: Any) -> bool:
    """Return whether release 0.1.0 could evaluate the annotations, and so enforced them."""
    try:
        typing.get_type_hints(function)
    except Exception:  # For example, a name is imported only under TYPE_CHECKING.
        return False
    return True


def _convertible(annotation: Any) -> Any:
    """Return the annotation, or ``Any`` if it is ambiguous in msgpack, like ``str | datetime``."""
    try:
        msgspec.msgpack.Decoder(annotation)
    except (TypeError, NameError):
        return Any
    return annotation


def _reject_other_schema(_: Any) -> Any:
    raise ValueError("the sender declared a different type")
