"""A call has the key and the errors that ``Signature.bind`` gives it, but a hit does not bind."""

import functools
import inspect
import random
import weakref
from enum import StrEnum

import pytest

from fencepost.local import LocalCache
from fencepost.local.decorator import _MAX_LAYOUTS, CallKeys, Variant, _details


class Unhashable:
    __hash__ = None


class Shop:
    pass


NAMES = [*"abcde", "self", *StrEnum("Name", ["a", "e"])]
PLAIN = [1, 2, 3, "x", None, Shop()]
VALUES = [*PLAIN * 5, True, 1.0, (1, True), [], Unhashable()]


def random_function(rng, prefix):
    """Return a function with any kinds of parameter, which may be behind a wrapper."""
    names = rng.sample("abcd", rng.randint(0, 4))
    positional = min(rng.randint(0, 6), len(names))
    required = rng.randint(0, positional)
    parts = names[:required] + [f"{name}=default()" for name in names[required:positional]]
    if positional and rng.random() < 0.3:
        parts.insert(rng.randint(1, positional), "/")
    if rng.random() < 0.2:
        parts.append("*rest")
    elif names[positional:]:
        parts.append("*")
    parts += [name + rng.choice(["", "=default()"]) for name in names[positional:]]
    if rng.random() < 0.2:
        parts.append("**more")
    scope = {"default": lambda: rng.choice(VALUES)}
    exec(f"{prefix} function({', '.join(parts)}): pass", scope)
    if rng.random() < 0.8:
        return scope["function"]
    exec(f"{prefix} wrapper(*args, **kwargs): pass", scope)
    return functools.wraps(scope["function"])(scope["wrapper"])


def key_by_binding(function, signature, args, kwargs):
    is_wrapper = hasattr(function, "__wrapped__")
    try:
        bound = signature.bind(*args, **kwargs)
    except TypeError:
        if not is_wrapper:
            raise
        arguments = args, tuple(sorted(kwargs.items()))
        form = ("unbound", *kwargs)
    else:
        omitted = signature.parameters.keys() - bound.arguments.keys() if is_wrapper else None
        bound.apply_defaults()
        if all(p.kind <= p.POSITIONAL_OR_KEYWORD for p in signature.parameters.values()):
            arguments = bound.args
            form = omitted or None
        else:
            arguments = bound.args, tuple(sorted(bound.kwargs.items()))
            form = (omitted, *bound.kwargs)
    try:
        hash(arguments)
    except TypeError as error:
        advice = (
            "give cached() a key= function that returns a hashable key, "
            "with the contents of each argument that affects the result"
        )
        raise TypeError(f"{error}; {advice}") from None
    details = _details(arguments), form
    if details == (None, None):
        return function, arguments
    return function, arguments, Variant(details)


async def call(function, args, kwargs):
    result = function(*args, **kwargs)
    return await result if inspect.iscoroutine(result) else result


@pytest.mark.essential
@pytest.mark.parametrize("prefix", ["def", "async def"])
async def test_random_calls_have_the_keys_and_errors_of_bind(prefix):
    rng = random.Random(prefix)
    hits = errors = 0
    for _ in range(100):
        function = random_function(rng, prefix)
        signature = inspect.signature(function)
        cache = LocalCache(100)
        cached = cache.cached()(function)
        for _ in range(30):
            args = tuple(rng.choices(VALUES, k=rng.randint(0, len(signature.parameters) + 1)))
            names = [*signature.parameters][len(args) :] if rng.random() < 0.7 else NAMES
            names = rng.sample(names, rng.randint(0, min(len(names), 3)))
            kwargs = {name: rng.choice(VALUES) for name in names}
            case = signature, args, kwargs
            try:
                expected = key_by_binding(function, *case)
            except TypeError as error:
                expected = str(error)
            if isinstance(expected, str):
                errors += 1
                with pytest.raises(TypeError) as raised:
                    await call(cached, args, kwargs)
                assert str(raised.value) == expected, case
            else:
                hits += 1
                cache.set(expected, hits)
                assert cached.key(*args, **kwargs) == expected, case
                assert await call(cached, args, kwargs) == hits, case
                assert cached.invalidate(*args, **kwargs), case
    assert min(hits, errors) > 1000


@pytest.mark.parametrize("prefix", ["def", "async def"])
@pytest.mark.parametrize("parameters", ["id, page=1, size=20", "id, *, size", "*ids, **filters"])
async def test_a_hit_with_keywords_does_not_bind(prefix, parameters, monkeypatch):
    scope = {}
    exec(f"{prefix} function({parameters}): return object()", scope)
    cached = LocalCache(10).cached()(scope["function"])
    first = await call(cached, [7], {"size": 5})
    with monkeypatch.context() as patch:
        patch.delattr(inspect.Signature, "bind")
        assert await call(cached, [7], {"size": 5}) is first


def test_layouts_are_bounded_and_keep_no_argument_alive():
    keys = CallKeys(lambda **filters: None, None)
    shop = Shop()
    for number in range(2 * _MAX_LAYOUTS):
        keys.build(**{f"field{number}": shop})
    reference = weakref.ref(shop)
    del shop
    assert reference() is None
    assert len(keys._layouts) <= _MAX_LAYOUTS


def test_remembered_variants_tell_bools_from_integers():
    show = LocalCache(100).cached()(lambda a, b=False: repr((a, b)))
    calls = [(True, 1), (1, True), (1, 1), (True, True), (True, (1,)), (True, (True,))] * 2
    assert [show(*call) for call in calls] == [*map(repr, calls)]
    assert (show(1), show(1, b=0)) == ("(1, False)", "(1, 0)")
    assert show.invalidate(1, 1)
    assert not show.invalidate(True, True)
