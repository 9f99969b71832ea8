"""Choose the key for each call to a cached function, so that different calls never share one.

A default key is ``module.function(x=1)``. The first callable with a given name uses that form, and a
different callable with the same name gets a suffix. Another process may meet them in another order, so
stored values also carry the callable's origin, which the codec checks. A notebook's function always
gets a suffix, because the first one after a restart may be an edited version.

A template or a key function gives an exact key that the application may use elsewhere, so it cannot
get a suffix. If two different callables produce the same such key, the later one bypasses the cache.

With ``complete_key``, callables with the same name count as one, whatever they captured.
"""

from __future__ import annotations

import hashlib
import inspect
import secrets
import weakref
from collections.abc import Callable, Collection, Hashable, Iterable
from typing import Any, Final, TypeVar

from fencepost._core import validate
from fencepost._core.serialization.call_keys import CallSignature, KeyTemplate, encode_argument
from fencepost._core.serialization.hints import lazy_signature
from fencepost.cache.functions.forms import Forms
from fencepost.cache.functions.identity import FunctionIdentity, used_variables
from fencepost.cache.functions.parameters import Parameters
from fencepost.cache.functions.templates import KeyShape
from fencepost.cache.scope import MAX_MATCHED_LENGTH, KeyScope
from fencepost.cache.views.sessions import is_session
from fencepost.errors import Refused
from fencepost.observe import log

R = TypeVar("R")
KeyOf = Callable[..., validate.Key]
_MAX_REMEMBERED: Final = 10_000
_MAX_SHAPES: Final = 1000


class _Names(dict[str, FunctionIdentity]):
    """The first function with each name, the key templates, and recent results of ``key()``."""

    def __init__(self) -> None:
        self.shapes: dict[Hashable, KeyShape] = {}
        self.default_shapes: dict[str, KeyShape] = {}
        self.prefixes: tuple[str, ...] = ()
        self.issued: set[int] = set()


_names_by_scope: weakref.WeakValueDictionary[Hashable, _Names] = weakref.WeakValueDictionary()


class KeyRegistry:
    """Records which function of one cache first used each name, template and explicit key.

    Args:
        scope: Identifies the client and the cache's name. Cache objects that differ only in their
            options store the same keys, so they must agree on the owner of each name.
    """

    def __init__(self, scope: Hashable) -> None:
        self._names = _names_by_scope.setdefault(scope, _Names())
        self._templates: dict[Hashable, FunctionIdentity] = {}
        self._keys: dict[Hashable, FunctionIdentity] = {}
        self._warned: set[str] = set()

    def claim_name(self, identity: FunctionIdentity) -> FunctionIdentity:
        """Return the first function with this name. It is never forgotten, as its keys stay in use."""
        return self._names.setdefault(identity.name, identity)

    def claim_template(self, literals: Hashable, identity: FunctionIdentity) -> FunctionIdentity:
        """Return the first function that recently used this template."""
        return _claim(self._templates, literals, identity)

    def claim_key(self, key: str, identity: FunctionIdentity) -> FunctionIdentity:
        """Return the first function that recently used this explicit key."""
        return _claim(self._keys, hash(key), identity)

    def add_shape(self, shape: KeyShape) -> None:
        """Register a template, so that ``check_key`` and ``with_forms`` cover it."""
        names, literals = self._names, tuple(shape.literals)
        if literals not in names.shapes and len(names.shapes) < _MAX_SHAPES:
            names.shapes[literals] = shape
            names.prefixes += literals[:1]

    def add_default_shape(self, shape: KeyShape) -> None:
        """Register the keys of a function without a template, so that ``with_forms`` covers them."""
        self._names.default_shapes.setdefault(shape.name, shape)

    def with_forms(self, key: str, same_row: bool = False) -> Forms:
        """Return a key, and the keys of the calls whose arguments print like those in it."""
        names = self._names
        found = {key: True}
        if len(key) > MAX_MATCHED_LENGTH:
            return found
        if shape := names.default_shapes.get(key.partition("(")[0]):
            call, mark, suffix = key.partition("#")
            forms = shape.forms(call, self.warn_once, same_row)
            found |= {form + mark + suffix: recorded for form, recorded in forms.items()}
        elif key.startswith(names.prefixes):
            for shape in [*names.shapes.values()]:
                for form, recorded in shape.forms(key, self.warn_once, same_row).items():
                    found[form] = recorded or found.get(form, False)
        return found

    def typed_forms(self, key: str) -> list[str]:
        """Return the other keys whose change records a load of ``key`` must read."""
        names = self._names
        if len(key) > MAX_MATCHED_LENGTH:
            return []
        if shape := names.default_shapes.get(key.partition("(")[0]):
            call, mark, suffix = key.partition("#")
            if (form := shape.typed_form(call)) is None:
                return []
            # Another instance of a closure does not know this one's suffix.
            return [form, form + mark + suffix] if suffix else [form]
        if not key.startswith(names.prefixes):
            return []
        return [form for shape in [*names.shapes.values()] if (form := shape.typed_form(key))]

    def issue(self, key: str) -> str:
        """Record and return a key that a function built."""
        if len(issued := self._names.issued) >= _MAX_REMEMBERED:
            issued.clear()
        issued.add(hash(key))
        return key

    def check_key(self, key: str, *, prefix: bool = False) -> None:
        """Warn, once per template, about a key that fits a template but may name no entry."""
        if not key.startswith(self._names.prefixes) or hash(key) in self._names.issued:
            return
        if missed := self._missed(key, prefix):
            name = max(missed, key=lambda shape: len("".join(shape.literals))).name
            self.warn_once(
                f"a key that was filled in by hand may miss the entry of {name}, because templates "
                f"escape their arguments; use {name}.key() or {name}.invalidate()"
            )

    def with_meanings(self, keys: Iterable[str]) -> list[str]:
        """Return the keys to invalidate, with those that a key from an f-string can stand for."""
        found = dict.fromkeys(keys)
        for key in [key for key in found if key.startswith(self._names.prefixes)]:
            if hash(key) in self._names.issued:
                continue
            if meanings := [each for shape in self._missed(key) for each in shape.meanings(key)]:
                found.update(dict.fromkeys(map(self.issue, meanings)))
        return list(found)

    def _missed(self, key: str, prefix: bool = False) -> list[KeyShape]:
        """Return the templates that a key fits, unless one of them certainly built it."""
        names = self._names
        if len(key) > MAX_MATCHED_LENGTH or hash(key) in self._keys:
            return []
        fits = [
            (shape, shape.could_build(key, prefix=prefix)) for shape in [*names.shapes.values()]
        ]
        return [] if any(fit for _, fit in fits) else [shape for shape, fit in fits if fit is False]

    def warn_once(self, message: str) -> None:
        """Log a warning unless it has been logged for this cache before."""
        if message not in self._warned:
            self._warned.add(message)
            log.warning("%s", message)


def _claim(
    owners: dict[Hashable, FunctionIdentity], name: Hashable, identity: FunctionIdentity
) -> FunctionIdentity:
    if len(owners) >= _MAX_REMEMBERED and name not in owners:
        owners.clear()
    return owners.setdefault(name, identity)


class FunctionKeys:
    """The keys of one cached function.

    Attributes:
        build: Returns the key for the arguments of a call.
        parameters: The parameters whose values the key may depend on.
        declared: The classes of all parameters.
        prefix: The text that all keys start with.
        scope: The keys that this function could have produced.
        must_be_sessions: The parameters that a template without fields leaves out.
        private: Whether only this instance of the function knows its keys.
        typed: Whether ``1`` and ``"1"`` give different keys. A key function decides that itself.

    Raises:
        Refused: The template or the key function does not fit the function.
    """

    def __init__(
        self,
        function: Callable[..., Any],
        key: str | KeyOf | None,
        registry: KeyRegistry,
        *,
        complete: bool = False,
    ) -> None:
        self.signature = CallSignature(function)
        self.parameters: Collection[str] = self.signature.parameters
        template = KeyTemplate(function, key) if isinstance(key, str) else None
        if template is not None:
            self.parameters = template.fields
        elif callable(key):
            self.parameters = _used_parameters(self.signature, key)
        self.identity = FunctionIdentity(
            function, self.parameters, captures=not complete, default_key=key is None
        )
        if complete and key is None and self.identity.name.endswith("<lambda>"):
            raise Refused(
                "a lambda has no name for its key; define the function with def, or pass a key "
                "with its own prefix and every value that affects the result"
            )
        needed = self.parameters
        if callable(key):
            needed = _used_parameters(self.signature, key, keywords=True)
        self.declared = Parameters(function, self.signature, needed)
        self.must_be_sessions: list[str] = []
        self._complete = complete
        self.private = False
        self.typed = not callable(key)
        self.build: Callable[..., str]
        self.prefix = self._suffix = ""
        self._literals: tuple[str, ...] = ()
        self._shape: KeyShape | None = None
        self._registry = registry
        self._explicit = key is not None
        self._owner = self.identity
        if key is None:
            self._use_default()
        elif template is not None:
            self._use_template(template, str(key))
        elif callable(key):
            self._use_function(key)
        else:
            raise Refused(f"key must be a template, a function or None, got {key!r}")
        self.scope = KeyScope(self.prefix, self._literals)
        self._join(self._owner)
        # The registry already holds the owner of a template.
        self._key_owner = self._owner if template else self.identity.without_strong_references()

    def _join(self, owner: FunctionIdentity) -> bool:
        """Share the results of ``owner`` if it is the same function, and return whether it is."""
        if not owner.resembles(self.identity):
            return False
        # A container that both captured may have changed since the owner was decorated.
        self.identity.origin = owner.origin
        return True

    def _use_default(self) -> None:
        identity = self.identity
        first = self._owner = self._registry.claim_name(identity)
        if not identity.has_same_objects(first):
            self.private, self._suffix = True, f"#{secrets.token_hex(8)}"
            self._registry.warn_once(
                f"{identity.name} was decorated again with different captured objects, so its results "
                "are not shared with other instances and processes; make each captured value that "
                "affects the result an argument, and then pass complete_key=True, which ignores all "
                "that the function captures. For objects of your own classes, you can instead "
                "define __cache_key__()"
            )
        elif identity.digest != first.digest or identity.is_interactive:
            self._suffix = f"#{identity.digest}"
        self.prefix = f"{identity.name}("
        self.build = self._default_key
        if fields := list(self.signature.parameters):
            literals = [f"{self.prefix}{fields[0]}=", *(f",{name}=" for name in fields[1:]), ")"]
            self._shape = KeyShape(identity.name, literals, fields, self.declared)
            self._registry.add_default_shape(self._shape)

    def _default_key(self, /, *args: Any, **kwargs: Any) -> str:
        arguments = self.signature.arguments(args, kwargs).items()
        fields = ",".join([f"{name}={encode_argument(value)}" for name, value in arguments])
        return f"{self.prefix}{fields}){self._suffix}"

    def _use_template(self, template: KeyTemplate, text: str) -> None:
        identity = self.identity
        self.build = template
        if not text:
            raise Refused(f"the key template of {identity.name} is empty")
        if not template.fields and not self._complete:
            self.must_be_sessions = [
                p for p in self.signature.parameters if p not in ("self", "cls")
            ]
            for name in self.must_be_sessions:
                if self.declared.classes(name) and not self.declared.is_session(name):
                    raise self._left_out(name)
        # A template without fields is one key, and often comes from an f-string.
        owner = identity if template.fields else identity.without_strong_references()
        first = self._owner = self._registry.claim_template(tuple(template.literals), owner)
        if first.name != identity.name and first.location != identity.location:
            raise Refused(
                f"{identity.name} and {first.name} would share their results, because both have "
                f'keys like {text!r}; give each template its own prefix, as in "price:{{id}}"'
            )
        self.prefix = template.literals[0]
        if template.fields:
            self._shape = KeyShape(identity.name, template.literals, template.fields, self.declared)
            self._registry.add_shape(self._shape)
        self._literals = tuple(template.literals)

    def check_sessions(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        """Raise ``Refused`` if a template without fields leaves out anything but sessions."""
        arguments = self.signature.arguments(args, kwargs)
        for name in self.must_be_sessions:
            if arguments[name] is not None and not is_session(arguments[name]):
                raise self._left_out(name)

    def _left_out(self, name: str) -> Refused:
        return Refused(
            f"the key template names no parameter of {self.identity.name}, so all calls would share "
            f"one result; add {{{name}}} and every other parameter that affects the result. If none "
            "does, pass complete_key=True, which also ignores all that the function captures"
        )

    def _use_function(self, key_function: KeyOf) -> None:
        call = with_all_arguments(self.signature, key_function)
        self.build = lambda *args, **kwargs: validate.key("key", call(*args, **kwargs))

    def may_use(self, key: str) -> bool:
        """Return false, and warn once, if ``key`` holds the results of a different function."""
        if not self._explicit:
            return True
        identity, owner = self.identity, self._owner
        if owner.resembles(identity):
            owner = self._registry.claim_key(key, self._key_owner)
            if self._join(owner):
                return True
        self._registry.warn_once(
            f"{identity.name} is not cached, because its keys collide with those of a different "
            f"{owner.name}; add the function's name and each captured value that affects the "
            "result to its key. If it also captures others, then pass complete_key=True, which "
            "ignores all that the function captures"
        )
        return False

    def forms(self, key: str, same_row: bool = False) -> Forms:
        """Return the keys of all calls whose arguments print like those of the call with ``key``."""
        if self._shape is None:
            return {key: True}
        call = key.removesuffix(self._suffix)
        forms = self._shape.forms(call, self._registry.warn_once, same_row)
        return {form + self._suffix: recorded for form, recorded in forms.items()}

    def aliases(self, key: str) -> set[str]:
        """Return the keys under which any process may have stored the call that has ``key`` here."""
        if self._explicit or not (self._suffix or self.identity.origin):
            return {key}
        base = key.removesuffix(self._suffix)
        return {key, base, f"{base}#{self.identity.digest}"}

    def private_tags(self, key: str) -> tuple[str, ...]:
        """Return the tag, if any, by which one instance invalidates the private keys of others."""
        if self._explicit or not self.identity.has_objects:
            return ()
        call = key.removesuffix(self._suffix).encode() + self.identity.constants_digest
        return (f"call:{hashlib.sha256(call).hexdigest()[:32]}",)


def _used_parameters(
    signature: CallSignature, key_function: KeyOf, *, keywords: bool = False
) -> Collection[str]:
    """Return the parameters of the cached function, except those that its key function ignores.

    Keyword-only parameters are examined only with ``keywords``, because their defaults are part of
    the origin of stored values.
    """
    if not inspect.isfunction(key_function):
        return signature.parameters
    code = key_function.__code__
    names, rest, by_name = inspect.getargs(code)
    used, ignored = used_variables(code), set()
    for index, parameter in enumerate(signature.parameters.values()):
        receiver = names[index] if index < code.co_argcount else rest
        if parameter.kind <= parameter.POSITIONAL_OR_KEYWORD and receiver not in used:
            ignored.add(parameter.name)
        elif keywords and parameter.kind is parameter.KEYWORD_ONLY:
            receiver = parameter.name if parameter.name in names else by_name
            if receiver not in used:
                ignored.add(parameter.name)
    return signature.parameters.keys() - ignored


def with_all_arguments(signature: CallSignature, callback: Callable[..., R]) -> Callable[..., R]:
    """Wrap a key, tags or session function so that it receives every argument, including defaults.

    Raises:
        Refused: The callback does not accept the cached function's arguments.
    """
    parameters = signature.parameters.values()
    positional = [p for p in parameters if p.kind <= p.POSITIONAL_OR_KEYWORD]
    keywords = {p.name: p for p in parameters if p.kind is p.KEYWORD_ONLY}
    try:
        lazy_signature(callback).bind(*positional, **keywords)
    except ValueError:
        pass  # Some builtins have no signature.
    except TypeError as error:
        raise Refused(
            f"a key, tags or session function receives all arguments of {signature.name}"
            f"{signature.signature}, but {callback!r} does not take them: {error}; give it the "
            "same parameters. A key must use each one that affects the result"
        ) from None

    def call(*args: Any, **kwargs: Any) -> R:
        if not kwargs and len(args) == signature.arity:
            return callback(*args)
        bound = signature.bind(args, kwargs)
        return callback(*bound.args, **bound.kwargs)

    return call
