"""The implementation of ``LocalCache.cached``.

Equal arguments can give different results: ``1 == True``, ``Decimal("1.0") == Decimal("1.00")``,
and one instant is equal in all time zones. A key therefore has the form ``(function, arguments)``,
followed by a ``Variant`` if the arguments have details that equality ignores. Invalidation removes
all variants, so ``invalidate("red")`` also covers a call with the string enum ``Color.RED``.
"""

import copy
import dataclasses
import functools
import inspect
import math
import operator
from collections.abc import Callable, Hashable, Iterable, Mapping
from datetime import datetime, time, timedelta
from decimal import Decimal
from typing import Any, Concatenate, Final, Protocol, overload
from uuid import UUID

from fencepost._serialization.dates import Standard, replaced_class
from fencepost._serialization.hints import lazy_signature
from fencepost.local.store import Store

_MISSING: Final = object()
_MAX_LAYOUTS: Final = 64
"""The limit per function, because ``*args`` and ``**kwargs`` allow any number of call shapes."""
PLAIN_TYPES: Final = frozenset((int, str, bytes, type(None), UUID, Standard.date, timedelta))
"""Equal values of these types are interchangeable."""
_FLAT_TYPES: Final = PLAIN_TYPES | {bool}
"""The details of these values follow from their types."""


class Cached[**P, R](Protocol):
    """A function whose results are stored in a ``LocalCache``."""

    __name__: str

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R:
        """Return the cached result, or call the function."""

    def uncached(self, *args: P.args, **kwargs: P.kwargs) -> R:
        """Call the function without using the cache."""

    def key(self, *args: P.args, **kwargs: P.kwargs) -> Hashable:
        """Return the cache key of a call."""

    def invalidate(self, *args: P.args, **kwargs: P.kwargs) -> bool:
        """Remove the results of all calls with equal arguments, and return whether any existed.

        For a method, pass the instance first: ``Shop.price.invalidate(shop, 42)``.
        """

    def clear(self) -> None:
        """Remove all results of this function. Calls in progress will not store theirs."""

    @overload
    def __get__(self, instance: None, owner: type, /) -> Cached[..., R]:
        """Accept any arguments, because the type cannot tell a method from a class method."""

    @overload
    def __get__[**Q, T](
        self: Cached[Concatenate[Any, Q], T], instance: object, owner: type, /
    ) -> Callable[Q, T]: ...


class ResultCache(Protocol):
    """The cache methods that a decorated function uses."""

    def get(self, key: Any, default: Any, /) -> Any: ...
    def delete(self, key: Any, /) -> bool: ...


def decorate(
    fn: Callable[..., Any],
    cache: ResultCache,
    store: Store,
    *,
    key: Callable[..., Hashable] | None,
    lifetime: float | None,
    copied: bool,
) -> Any:
    """Wrap a sync or async callable, and add the methods of ``Cached``."""
    if isinstance(fn, staticmethod | classmethod):
        return type(fn)(
            decorate(fn.__func__, cache, store, key=key, lifetime=lifetime, copied=copied)
        )
    # A callable object may be unhashable, or equal to another one that behaves differently.
    target = fn if inspect.isroutine(fn) or _has_identity(fn) else functools.partial(fn)
    keys = CallKeys(target, key)
    get, flights, key_of = cache.get, store.flights, keys.key_of

    def call(*args: Any, **kwargs: Any) -> Any:
        call_key = key_of(args, kwargs)
        result = get(call_key, _MISSING)
        if result is _MISSING:
            result = flights.load(call_key, functools.partial(fn, *args, **kwargs), lifetime)
        return copy.deepcopy(result) if copied else result

    async def call_async(*args: Any, **kwargs: Any) -> Any:
        call_key = key_of(args, kwargs)
        result = get(call_key, _MISSING)
        if result is _MISSING:
            result = await flights.aload(call_key, functools.partial(fn, *args, **kwargs), lifetime)
        return copy.deepcopy(result) if copied else result

    checked_key = object_first(fn, keys.build)

    def invalidate(*args: Any, **kwargs: Any) -> bool:
        _, arguments, *_ = checked_key(*args, **kwargs)
        return cache.delete((target, arguments)) | cache.delete((target, arguments, ANY_VARIANT))

    def clear() -> None:
        store.delete_matching(lambda key: isinstance(key, tuple) and key[:1] == (target,))

    wrapper: Any = functools.wraps(fn)(call_async if _is_async(fn) else call)
    wrapper.key, wrapper.uncached = checked_key, fn
    wrapper.invalidate, wrapper.clear = invalidate, clear
    return wrapper


def object_first[T](fn: Callable[..., Any], make_key: Callable[..., T]) -> Callable[..., T]:
    """Wrap a method's key function so that it rejects a call without the instance.

    Python does not pass ``shop`` to ``shop.price.invalidate(42)``. Without this check, 42 would be
    taken as the instance and nothing would be invalidated. Other callables need no check.
    """
    owner, name = ("", *getattr(fn, "__qualname__", "").split("."))[-2:]
    signature = signature_of(fn) if owner.isidentifier() else None
    if signature is None or next(iter(signature.parameters), "") not in ("self", "cls"):
        return make_key

    def checked(*args: Any, **kwargs: Any) -> T:
        # None is a placeholder for an instance that is not part of the key.
        if args and args[0] is not None:
            classes = (*args[0].__class__.__mro__, *getattr(args[0], "__mro__", ()))
            if all(cls.__name__ != owner for cls in classes):
                raise TypeError(
                    f"{fn.__qualname__} is a method: pass the instance first, as in "
                    f"{owner}.{name}.invalidate({owner.lower()}, ...); got {args[0]!r}"
                )
        return make_key(*args, **kwargs)

    return checked


def _has_identity(value: object) -> bool:
    return type(value).__eq__ is object.__eq__


def _is_async(fn: Callable[..., Any]) -> bool:
    while isinstance(fn, functools.partial):
        fn = fn.func
    return inspect.iscoroutinefunction(fn) or inspect.iscoroutinefunction(type(fn).__call__)


class Variant:
    """The details that distinguish calls with equal arguments."""

    __slots__ = ("details",)

    def __init__(self, details: object) -> None:
        self.details = details

    # A dict lookup with ANY_VARIANT must find every variant. A builtin saves a Python call per hit.
    __hash__ = (0).__hash__

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Variant) and (
            self.details == other.details or self is ANY_VARIANT or other is ANY_VARIANT
        )

    def __repr__(self) -> str:
        return f"Variant({self.details!r})"


ANY_VARIANT: Final = Variant("any")
"""A wildcard for deletion. It is never stored."""


@dataclasses.dataclass(frozen=True, slots=True)
class _Layout:
    """How calls of one shape become keys. A shape is an argument count and a list of keywords."""

    defaults: tuple[object, ...]
    arrange: Callable[[tuple[object, ...]], tuple[object, ...]]
    """Puts the positional arguments, keyword arguments and ``defaults`` in the order of the key."""
    keywords: tuple[str, ...] | None
    """The names of the last values, or None if the key is a flat tuple."""
    form: object
    variant: Variant | None
    """The variant of calls whose arguments have no details."""


class CallKeys:
    """Maps the calls of one function to keys. ``key`` replaces the arguments if given.

    ``Signature.bind`` costs several times as much as a hit, so it runs once per call shape.
    """

    def __init__(self, fn: Callable[..., Any], key: Callable[..., Hashable] | None) -> None:
        self._fn, self._key = fn, key
        self._signature = signature_of(fn)
        # A wrapper reports the wrapped function's signature, but may supply arguments itself.
        self._is_wrapper = hasattr(fn, "__wrapped__")
        self._layouts: dict[object, _Layout] = {}
        self._variants: dict[tuple[type, ...], Variant] = {}  # For arguments of _FLAT_TYPES.
        self._takes_any_keyword = True
        self._arity = -1
        """The number of parameters if the positional arguments alone form the key, otherwise -1."""
        if key is None and self._signature is not None:
            parameters = self._signature.parameters.values()
            if not self._is_wrapper:
                self._takes_any_keyword = any(p.kind is p.VAR_KEYWORD for p in parameters)
            if all(p.kind in (p.POSITIONAL_ONLY, p.POSITIONAL_OR_KEYWORD) for p in parameters):
                self._arity = len(parameters)

    def build(self, /, *args: object, **kwargs: object) -> tuple[Hashable, ...]:
        """Return the key of a call with these arguments."""
        return self.key_of(args, kwargs)

    def key_of(self, args: tuple[object, ...], kwargs: dict[str, object]) -> tuple[Hashable, ...]:
        """Return the key of a call. Every hit runs this, so its usual paths call no helper."""
        form = variant = None
        if len(args) == self._arity and not kwargs:
            arguments = values = args
        elif self._key is not None:
            return self._detailed_key(self._key(*args, **kwargs), _identity(self._key))
        else:
            shape: Any = len(args)
            given = args
            if kwargs:
                shape = (shape, *kwargs)
                given += (*kwargs.values(),)
                if self._takes_any_keyword:  # It can tell a string enum from an equal name.
                    shape += tuple(map(type, kwargs))
            layout = self._layouts.get(shape)
            if layout is None:
                if len(self._layouts) >= _MAX_LAYOUTS:
                    self._layouts.clear()
                layout = self._layouts[shape] = self._layout(len(args), kwargs)
            form, variant = layout.form, layout.variant
            arguments = values = layout.arrange(given + layout.defaults)
            if layout.keywords is not None:
                split = len(values) - len(layout.keywords)
                pairs = zip(layout.keywords, values[split:])  # noqa: B905  # strict= is slow.
                arguments = values[:split], tuple(pairs)
                values += layout.keywords
        for value in values:
            kind: Any = type(value)
            if kind not in PLAIN_TYPES and (
                kind.__eq__ is not object.__eq__ or kind.__hash__ is None
            ):
                return self._detailed_key(arguments, form)
        if variant is None:
            return self._fn, arguments
        return self._fn, arguments, variant

    def _detailed_key(self, arguments: Hashable, form: object) -> tuple[Hashable, ...]:
        kinds = (*map(type, arguments),) if form is None and type(arguments) is tuple else (object,)
        if variant := self._variants.get(kinds):
            return self._fn, arguments, variant
        try:
            hash(arguments)
        except TypeError as error:
            raise TypeError(
                f"{error}; give cached() a key= function that returns a hashable key, with the "
                "contents of each argument that affects the result"
            ) from None
        details = _details(arguments)
        if details is None and form is None:
            return self._fn, arguments
        variant = Variant((details, form))
        if _FLAT_TYPES.issuperset(kinds) and len(self._variants) < _MAX_LAYOUTS:
            self._variants[kinds] = variant
        return self._fn, arguments, variant

    def _layout(self, count: int, names: Iterable[str]) -> _Layout:
        """Bind placeholders, and record where each one ends up."""
        args = tuple(object() for _ in range(count))
        kwargs = {name: object() for name in names}
        values, named, form = self._bind(args, kwargs)
        keywords = None
        if named is not None:
            keywords = tuple(sorted(named))
            values += tuple(named[name] for name in keywords)
        given = (*args, *kwargs.values())
        placeholders = set(map(id, given))
        defaults = tuple(value for value in values if id(value) not in placeholders)
        positions = {id(value): index for index, value in enumerate(given + defaults)}
        order = [positions[id(value)] for value in values]
        in_order = order == list(range(len(positions)))
        return _Layout(
            defaults=defaults,
            arrange=tuple if in_order else operator.itemgetter(*order),
            keywords=keywords,
            form=form,
            variant=None if form is None else Variant((None, form)),
        )

    def _bind(
        self, args: tuple[object, ...], kwargs: dict[str, object]
    ) -> tuple[tuple[object, ...], dict[str, object] | None, object]:
        """Return the normalized args and kwargs, and any part of the call's form that can matter."""
        bound = None
        try:
            if self._signature is not None:
                bound = self._signature.bind(*args, **kwargs)
        except TypeError:
            if not self._is_wrapper:
                raise
        if bound is None:
            return args, kwargs, ("unbound", *kwargs)
        parameters = bound.signature.parameters
        omitted = parameters.keys() - bound.arguments.keys() if self._is_wrapper else None
        bound.apply_defaults()
        if self._arity >= 0:
            return bound.args, None, omitted or None
        # A function with **kwargs can observe their order.
        return bound.args, bound.kwargs, (omitted, *bound.kwargs)


def signature_of(fn: Callable[..., Any]) -> inspect.Signature | None:
    """Return a callable's signature, or None for a builtin that has none."""
    try:
        return lazy_signature(fn)
    except ValueError:
        return None


def _identity(key: Callable[..., Hashable]) -> object:
    """Identify a key function, so that evaluating the same lambda twice gives one identity."""
    if inspect.isfunction(key) and not (key.__closure__ or key.__defaults__ or key.__kwdefaults__):
        return key.__code__
    return key


def _details(value: Any, parents: tuple[int, ...] = ()) -> Hashable:
    """Return the properties of a value that equality ignores, or None if there are none."""
    kind: Any = type(value)
    if type(kind) is not type:  # Most classes have no metaclass, and are spared the call.
        kind = replaced_class(kind) or kind
    if kind in PLAIN_TYPES or kind.__eq__ is object.__eq__ or id(value) in parents:
        return None
    if kind is bool:
        return bool
    parents = (*parents, id(value))
    if isinstance(value, tuple):
        items = tuple([_details(item, parents) for item in value])
        return None if kind is tuple and not any(items) else (kind, items)
    if isinstance(value, float | complex):
        return kind, math.copysign(1, value.real), math.copysign(1, value.imag)
    if isinstance(value, Decimal):
        return kind, value.is_signed(), value.as_tuple().exponent
    if isinstance(value, datetime | time):
        zone = getattr(value.tzinfo, "key", None)
        return kind, value.utcoffset(), value.tzname(), zone, value.fold
    if isinstance(value, range):
        return kind, value.start, value.stop, value.step
    if isinstance(value, frozenset):
        return kind, frozenset((item, _details(item, parents)) for item in value)
    if isinstance(value, Mapping) and isinstance(value, Hashable):
        return kind, tuple(value), _details(tuple(value.items()), parents)
    return kind, *[_details(getattr(value, name, None), parents) for name in _field_names(kind)]


def _field_names(kind: type) -> Iterable[str]:
    """Return the declared fields of a dataclass, or of an attrs, msgspec or Pydantic class."""
    if dataclasses.is_dataclass(kind):
        return [field.name for field in dataclasses.fields(kind) if field.compare]
    if attributes := getattr(kind, "__attrs_attrs__", None):
        return [attribute.name for attribute in attributes if attribute.eq]
    return (*getattr(kind, "__struct_fields__", ()), *getattr(kind, "model_fields", ()))
