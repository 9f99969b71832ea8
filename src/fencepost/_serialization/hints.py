"""Resolve the annotations of functions and classes, for caches, locks and jobs.

Only this module evaluates annotations, because any of them can raise. A name may be imported under
``TYPE_CHECKING``, be defined later, or come from a ``lazy import`` that fails.
"""

import contextlib
import dataclasses
import enum
import functools
import hashlib
import inspect
import operator
import re
import types
import typing
from annotationlib import Format
from collections.abc import Callable, Iterator
from typing import Any, Final

import msgspec

from fencepost._core.layers import innermost
from fencepost._serialization.dates import replaced_class
from fencepost._serialization.rows import orm_rows

CONTAINERS: Final = (list, tuple, set, frozenset, dict)
_VARIABLE: Final = re.compile(r"(?<![\w.])\w+")


def lazy_signature(function: Any) -> inspect.Signature:
    """Return a signature even if an annotation names something that is not defined yet."""
    return inspect.signature(_annotation_owner(function), annotation_format=Format.FORWARDREF)


def _annotation_owner(function: Any) -> Any:
    """Replace a closure that has an undefined annotation with a copy that has captured nothing.

    Such an annotation becomes a ``ForwardRef``, which keeps its function alive.
    """

    def has_own_signature(wrapper: Any) -> bool:
        return inspect.ismethod(wrapper) or hasattr(wrapper, "__signature__")

    inner = inspect.unwrap(function, stop=has_own_signature)
    if has_own_signature(inner) or not (inspect.isfunction(inner) and inner.__closure__):
        return function
    with contextlib.suppress(Exception):  # An annotation is an arbitrary expression.
        inspect.get_annotations(inner)
        return function
    cells = tuple(types.CellType() for _ in inner.__closure__)
    owner = types.FunctionType(inner.__code__, inner.__globals__, closure=cells)
    for name in ("__annotate__", "__defaults__", "__kwdefaults__", "__type_params__"):
        setattr(owner, name, getattr(inner, name))
    return owner


def resolve_hints(function: Any, unresolved: Any = Any) -> dict[str, Any]:
    """Return the annotations of a callable by parameter name, and its result's as ``"return"``.

    Each annotation is evaluated alone. One that fails, such as a name imported under
    ``TYPE_CHECKING``, gives ``unresolved``. Call this on first use, when later classes exist.
    """
    return _Annotations(function, lazy_signature(function)).resolve(unresolved)


def is_fully_resolved(function: Any) -> bool:
    """Return whether all annotations of a function can be evaluated."""
    try:
        typing.get_type_hints(function)
    except Exception:  # For example, a name is imported only under TYPE_CHECKING.
        return False
    return True


def deferred_hints(function: Any, signature: inspect.Signature) -> Callable[..., dict[str, Any]]:
    """Return ``resolve_hints`` for one callable, without keeping alive the objects that it captured."""
    if inspect.isfunction(function) and "<" not in function.__code__.co_qualname:
        return functools.partial(resolve_hints, function)
    annotations = _Annotations(function, signature)
    annotations.drop_unused_variables()
    return annotations.resolve


class _Annotations:
    """The annotations of a callable as they were written, and the scopes that give them a meaning."""

    def __init__(self, function: Any, signature: inspect.Signature) -> None:
        written = {name: parameter.annotation for name, parameter in signature.parameters.items()}
        written["return"] = signature.return_annotation
        self._written = {
            name: hint for name, hint in written.items() if hint is not signature.empty
        }
        function = innermost(function)
        self._qualname = getattr(function, "__qualname__", "")
        self._globals = getattr(function, "__globals__", {})
        self._type_params = getattr(function, "__type_params__", ())
        cells = enumerate(getattr(function, "__closure__", None) or ())
        self._cells = {function.__code__.co_freevars[index]: cell for index, cell in cells}

    def drop_unused_variables(self) -> None:
        """Keep only the captured variables that an annotation names, and classes for its aliases."""
        used = set(_unevaluated_names(list(self._written.values())))
        used.update(name for name, value in self._locals().items() if issubclass(type(value), type))
        self._cells = {name: cell for name, cell in self._cells.items() if name in used}

    def _locals(self) -> dict[str, Any]:
        names = {parameter.__name__: parameter for parameter in self._type_params}
        for name, cell in self._cells.items():
            with contextlib.suppress(ValueError):  # The variable is not assigned yet.
                names[name] = cell.cell_contents
        return names

    def resolve(self, unresolved: Any = Any) -> dict[str, Any]:
        local_names = self._locals()
        hints = {}
        for name, annotation in self._written.items():
            holder = types.SimpleNamespace(__annotations__={name: annotation})
            try:
                found = typing.get_type_hints(holder, self._globals, local_names)
                hints[name] = _replace_self(found[name], self._qualname, self._globals)
            except Exception:  # An annotation is an arbitrary expression.
                hints[name] = unresolved
        return hints


def aliased_type(hint: Any) -> Any:
    """Return the value of a ``NewType`` or of a ``type`` statement, or else ``hint`` itself.

    A value that cannot be resolved is ``object``.
    """
    try:
        return getattr(hint, "__supertype__", None) or getattr(hint, "__value__", hint)
    except Exception:  # A type statement is evaluated only now.
        return object


def _unevaluated_names(hint: Any) -> Iterator[str]:
    """Yield the variables in the parts of an annotation that are still text."""
    if isinstance(hint, typing.ForwardRef):
        hint = hint.__forward_arg__
    if isinstance(hint, str):
        yield from _VARIABLE.findall(hint)
        return
    parts = hint if isinstance(hint, list) else typing.get_args(hint)
    if typing.get_origin(hint) is typing.Annotated:
        parts = parts[:1]  # Metadata may be lazy, such as a translation that cannot load yet.
    for part in parts:
        yield from _unevaluated_names(part)


def _replace_self(annotation: Any, qualname: str, global_names: dict[str, Any]) -> Any:
    """Replace ``Self`` with the class that defines the method."""
    if annotation is typing.Self:
        outer, *inner = qualname.split(".")[:-1] or [""]
        return functools.reduce(getattr, inner, global_names.get(outer, object))
    args = typing.get_args(annotation)
    replaced = tuple(_replace_self(arg, qualname, global_names) for arg in args)
    if replaced == args:
        return annotation
    origin: Any = typing.get_origin(annotation)
    return (
        functools.reduce(operator.or_, replaced) if origin is types.UnionType else origin[replaced]
    )


@functools.lru_cache(maxsize=1024)
def field_names(cls: Any) -> tuple[str, ...] | None:
    """Return the fields of a dataclass, attrs class, Struct or pydantic model, or else None."""
    if hasattr(cls, "model_validate"):
        return (*cls.model_fields, "__pydantic_extra__", "__pydantic_private__")
    if dataclasses.is_dataclass(cls):
        return tuple(field.name for field in dataclasses.fields(cls))
    if hasattr(cls, "__attrs_attrs__"):
        return tuple(attribute.name for attribute in cls.__attrs_attrs__)
    return cls.__struct_fields__ if issubclass(cls, msgspec.Struct) else None


def is_base_model(cls: Any) -> bool:
    """Return whether a class is pydantic's ``BaseModel`` itself, which can validate nothing."""
    return hasattr(cls, "model_validate") and cls.__base__ is object


def pydantic_v1_problem(cls: type) -> str | None:
    """Return the reason to refuse a model of pydantic 1 or ``pydantic.v1``, or else None."""
    is_model = any(base.__module__ in ("pydantic.main", "pydantic.v1.main") for base in cls.__mro__)
    if is_model and not hasattr(cls, "model_validate"):
        return f"{cls.__name__} is a pydantic.v1 model; use a model of pydantic 2, or its dict()"
    return None


def fields_fingerprint(annotation: Any) -> bytes:
    """Hash the fields and enum members of every class that an annotation mentions.

    The containers around a class do not count, so ``User`` and ``User | None`` have one fingerprint.
    """
    return _fingerprint(tuple(declared_types(annotation)))


@functools.lru_cache(maxsize=1024)  # Each request may decorate its own closure.
def _fingerprint(declared: tuple[tuple[str, Any], ...]) -> bytes:
    classes = {cls for _, cls in declared}
    layouts = sorted(repr(layout) for cls in classes if (layout := _layout(cls)))
    return hashlib.sha256(repr(layouts).encode()).digest()[:8]


def _layout(cls: Any) -> list[Any]:
    """Describe everything that decides how the stored form of an instance is read."""
    if issubclass(cls, enum.Enum):
        return [(m.name, m.value if isinstance(m.value, int | str) else "") for m in cls]
    fields = [
        (name, sorted({text for text, part in declared_types(hint) if part is not types.UnionType}))
        for name, hint in field_types(cls).items()
    ]
    stored_names = [*getattr(cls, "__struct_encode_fields__", ())]
    if issubclass(cls, tuple):
        stored_names = [*getattr(cls, "_fields", ())]
    elif hasattr(cls, "model_validate"):
        stored_names = [
            (field.serialization_alias, field.validation_alias)
            for _, field in sorted(cls.model_fields.items())
        ]
        stored_names += sorted(getattr(cls, "__private_attributes__", ()))
    return [*sorted(fields), *stored_names]


def declared_types(annotation: Any, seen: set[type] | None = None) -> Iterator[tuple[str, Any]]:
    """Yield every type that an annotation mentions, including the types of fields.

    Each type comes with a description that is the same in every process. ``Any`` stands for a part
    whose type is not declared.
    """
    seen = set() if seen is None else seen
    origin, args = typing.get_origin(annotation), typing.get_args(annotation)
    cls = origin or replaced_class(annotation) or annotation
    if origin is typing.Literal:
        yield from ((repr(value), type(value)) for value in args)
        return
    if origin is typing.Annotated:
        args = args[:1]
    elif cls is object or isinstance(cls, typing.TypeVar) or (cls in CONTAINERS and not args):
        yield str(cls), Any
    elif isinstance(cls, type):
        yield cls.__qualname__, cls
        if cls not in seen:
            seen.add(cls)
            for name, field_type in field_types(cls).items():
                yield name, cls
                yield from declared_types(field_type, seen)
    elif hasattr(cls, "__supertype__"):  # It is a NewType.
        args = (cls.__supertype__,)
    elif (value := aliased_type(cls)) is not cls and cls not in seen:
        seen.add(cls)
        args = (value, *args)
    for arg in args:
        yield from declared_types(arg, seen)


def field_types(cls: Any) -> dict[str, Any]:
    """Return the declared type of each field or mapped attribute of a class."""
    mapped = {} if orm_rows.mapper_of(cls) is None else orm_rows.attribute_types(cls)
    if hasattr(cls, "model_validate"):
        # Forward references are otherwise resolved only by the first validation.
        if not is_base_model(cls):
            cls.model_rebuild(raise_errors=False)
        fields = {name: field.annotation for name, field in cls.model_fields.items()}
        return mapped | fields | {"__pydantic_extra__": Any}
    if mapped or (field_names(cls) is None and not issubclass(cls, tuple | dict)):
        return mapped
    try:
        return typing.get_type_hints(cls, localns={cls.__name__: cls})
    except Exception:  # An annotation is an arbitrary expression.
        keys = [*getattr(cls, "__required_keys__", ()), *getattr(cls, "__optional_keys__", ())]
        return dict.fromkeys(field_names(cls) or sorted(keys), Any)
