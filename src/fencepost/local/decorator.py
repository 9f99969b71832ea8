"""The implementation of ``LocalCache.cached``."""

from __future__ import annotations

import copy
import functools
import inspect
from collections.abc import Callable, Hashable
from typing import Any, Concatenate, Final, ParamSpec, Protocol, TypeVar, overload

from fencepost.local.keys import ANY_VARIANT, PLAIN_TYPES, CallKeys, signature_of
from fencepost.local.store import Store

P = ParamSpec("P")
Q = ParamSpec("Q")
R = TypeVar("R", covariant=True)
T = TypeVar("T")
_MISSING: Final = object()


class Cached(Protocol[P, R]):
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
    def __get__(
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
    get, flights, arity = cache.get, store.flights, keys.arity

    def key_of(args: tuple[Any, ...], kwargs: dict[str, Any]) -> Hashable:
        if len(args) == arity and not kwargs:
            for argument in args:
                kind: Any = type(argument)
                if kind not in PLAIN_TYPES and kind.__eq__ is not object.__eq__:
                    break
            else:
                return target, args
        return keys.build(*args, **kwargs)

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


def object_first(fn: Callable[..., Any], make_key: Callable[..., T]) -> Callable[..., T]:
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
