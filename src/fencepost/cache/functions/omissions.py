"""Decide which parameters a cached function's key may omit, and describe their arguments.

Each parameter is in the key, is named in ``ignore=``, or holds only what cannot tell callers apart,
such as a session or a logger. A template or a key function may also omit an instance, a request or a
response that the function's body never mentions. Other parameters get no such exception, because a
dependency that selects the tenant looks like one that only requires a sign-in.
"""

import contextlib
import dis
import functools
import inspect
import json
import types
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Any, Final

from fencepost._core.layers import innermost, layers_of
from fencepost._serialization.call_keys import CallSignature
from fencepost._serialization.hints import lazy_signature
from fencepost.cache.functions import inputs
from fencepost.cache.functions.parameters import VARIADIC, Parameters, with_fields
from fencepost.errors import Refused

Values = Sequence[Any]
"""The value of each parameter in a call."""
type Describer = Callable[[Omissions, Values, int], str | None]
"""Describes the argument at a position. None means that the key must not omit it.

It is an unbound method, because a cycle would keep alive what a key function has captured.
"""

_INSTANCES: Final = ("self", "cls")
_READ_ALL_VARIABLES: Final = frozenset({"locals", "vars", "eval", "exec"})


class Omissions:
    """The parameters that one function's key omits, or may omit.

    Args:
        function: The cached function.
        key: Its template or key function, or None for the default key.
        declared: Its parameters.
        fill: Returns the key of a call.
        omitted: The parameters that the key does not use.
        doubtful: The parameters of which a key function may use all, a part or nothing.
        ignored: The parameters that do not affect the result.
        has_session: Whether ``session=`` was passed, so that a driver's connection may be omitted.

    Attributes:
        describers: For each parameter, what describes its argument, if that needs a description.
        checked: The positions of the parameters that may hold only a session or the like.
        doubtful: The positions of the parameters whose data enters the digest.

    Raises:
        Refused: An annotation shows that the key omits an input of the function.
    """

    def __init__(
        self,
        function: Callable[..., Any],
        key: object,
        declared: Parameters,
        fill: Callable[[Values], str],
        *,
        omitted: Collection[str],
        doubtful: Collection[str],
        ignored: Sequence[str],
        has_session: bool,
    ) -> None:
        self._key, self._declared, self._fill = key, declared, fill
        self._omitted, self._ignored, self._has_session = omitted, ignored, has_session
        self._parameters = [*declared.signature.parameters.values()]
        self._names = [*declared.signature.parameters]
        http = declared.for_http([*omitted, *doubtful])
        instance = [name for name in self._names[:1] if name in _INSTANCES]
        unread = _unread(function, [*instance, *http]) if key is not None else []
        self.describers: list[Describer | None] = [None] * len(self._names)
        self.checked: list[int] = []
        self.doubtful: list[int] = []
        for position, name in enumerate(self._names):
            if name in ignored:
                self.describers[position] = Omissions._of_ignored
            elif name in unread:
                continue
            elif name in doubtful:
                self.describers[position] = Omissions._of_doubtful
                self.doubtful.append(position)
            elif name in omitted:
                if name in http or declared.holds_data(name):
                    raise Refused(self.explain(position))
                self.describers[position] = Omissions._of_checked
                self.checked.append(position)

    def explain(self, position: int, value: object = None) -> str:
        """Return the message about a parameter that the key must not omit."""
        name = self._names[position]
        ignore = f"pass ignore={json.dumps([*self._ignored, name], ensure_ascii=False)}"
        if not self._has_session and inputs.is_connection(value):
            advice = (
                "it is a driver's connection, whose uncommitted changes could be cached; "
                "pass session= a function that returns a SourceView of it"
            )
        elif name in _INSTANCES and position == 0:
            advice = (
                f"only if all instances give the same result, {ignore}. Otherwise pass a key "
                "function that uses what tells them apart, such as an id"
            )
        else:
            if callable(self._key):
                remedy = "use it in the key function"
            elif self._declared.for_http([name]):
                remedy = "pass a key function that reads the parts that matter"
            else:
                remedy = f"add {{{name}}} to the template, or for an object pass a key function"
            advice = f"if the result depends on it, even indirectly, {remedy}. Otherwise {ignore}"
        return f"the key of {self._declared.signature.name} omits the parameter {name!r}; {advice}"

    def _of_ignored(self, values: Values, position: int) -> str:
        return inputs.of_ignored(values[position])

    def _of_checked(self, values: Values, position: int) -> str | None:
        return inputs.of_omitted(values[position], connections=self._has_session)

    def _of_doubtful(self, values: Values, position: int) -> str | None:
        """Describe an argument's data. Of any other object, find out whether the key depends on it."""
        texts = []
        for name, argument in self._arguments(values, position):
            text = inputs.of_data(argument)
            held: str | None = ""
            if inputs.OPAQUE in text:
                held = inputs.of_omitted(argument, connections=self._has_session)
            if held is None and not self._affects_key(values, position, name):
                return None
            texts.append(f"{name!a}={held or inputs.short(text)}")
        return " ".join(texts)

    def _arguments(self, values: Values, position: int) -> Iterator[tuple[Any, Any]]:
        """Yield a parameter's arguments, with their index in ``*args`` or their name in ``**kwargs``."""
        kind = self._parameters[position].kind
        if kind is inspect.Parameter.VAR_POSITIONAL:
            yield from enumerate(values[position])
        elif kind is inspect.Parameter.VAR_KEYWORD:
            yield from values[position].items()
        else:
            yield None, values[position]

    def _affects_key(self, values: Values, position: int, name: int | str | None) -> bool:
        """Return whether the key function fails, or gives another key, with None for an argument."""
        without = [*values]
        if isinstance(name, int):
            without[position] = (*values[position][:name], None, *values[position][name + 1 :])
        else:
            without[position] = None if name is None else values[position] | {name: None}
        key = self._fill(values)
        with contextlib.suppress(Exception):
            return self._fill(without) != key
        return True

    # A value that is written to a key must be for the right database.

    @functools.cached_property
    def database_positions(self) -> list[int]:
        """The omitted parameters that give a database. One without an annotation may be little else."""
        positions = []
        for position, parameter in enumerate(self._parameters):
            classes = self._declared.classes(parameter.name)
            is_untyped = False
            if position in self.checked:
                is_untyped = not (classes or parameter.kind in VARIADIC or parameter.name == "cls")
                classes = with_fields(classes)
            is_database = is_untyped or any(map(inputs.is_database, classes))
            if is_database and parameter.name in self._omitted:
                positions.append(position)
        return positions

    def lacks_database(self, values: Values) -> bool:
        """Return whether ``key()`` was not given a database that the function takes."""
        given = [values[position] for position in self.database_positions]
        return any(v is None or inputs.of_omitted(v, connections=True) is None for v in given)

    def may_lack_database(self, values: Values) -> bool:
        """Return whether ``key()`` was not given an argument that may hold a database in a call."""
        return any(values[position] is None for position in self._possible_holders)

    @functools.cached_property
    def _possible_holders(self) -> list[int]:
        declared = self._declared
        return [
            position
            for position, name in enumerate(self._names)
            if name in self._ignored or position in self.doubtful
            if not declared.holds_data(name)
            or any(map(inputs.is_database, with_fields(declared.classes(name))))
        ]


def check_ignored(signature: CallSignature, ignore: object) -> list[str]:
    """Validate ``ignore=``, and return its names."""
    if isinstance(ignore, str) or not isinstance(ignore, Collection):
        raise Refused(f'ignore must be a list of names, such as ["timeout"], got {ignore!r}')
    for name in ignore:
        if not isinstance(name, str) or name not in signature.parameters:
            raise Refused(
                f"ignore names {name!r}, but {signature.name} has no such parameter; if it arrives "
                "through **kwargs, declare it as a parameter. Otherwise name only its "
                f"parameters: {', '.join(signature.parameters) or 'it has none'}"
            )
    return [*ignore]


# -- Find the parameters that a function never mentions.


@functools.lru_cache(maxsize=1024)
def _unmentioned(code: types.CodeType) -> frozenset[str] | None:
    """Return the parameters that some code never mentions, or None if it can read all variables."""
    names = set(code.co_varnames) - set(code.co_cellvars)
    for step in dis.get_instructions(code):
        if step.opcode in dis.haslocal:  # One instruction can load two variables.
            names.difference_update(step.argval if type(step.argval) is tuple else [step.argval])
        elif step.opname == "LOAD_GLOBAL" and step.argval in _READ_ALL_VARIABLES:
            return None
    if "super" in code.co_names:  # It finds the first argument in its caller's frame.
        names.difference_update(code.co_varnames[:1])
    return None if "f_locals" in code.co_names else frozenset(names)


def _unread(function: Any, names: list[str]) -> list[str]:
    """Return those of ``names`` that a function cannot read. A wrapper can read all."""
    function = function.__func__ if inspect.ismethod(function) else function
    if not (names and inspect.isfunction(function)) or hasattr(function, "__wrapped__"):
        return []
    return [name for name in names if name in (_unmentioned(function.__code__) or ())]


def unused_parameters(signature: CallSignature, key_function: Any) -> tuple[set[str], set[str]]:
    """Return the parameters that a key function does not mention, and those that are in doubt.

    It may use only a part of ``*args`` or ``**kwargs``. Nothing shows what it uses through a wrapper
    or ``locals()``, or what a builtin such as ``"search:{}".format`` uses of several arguments.
    """
    code = getattr(innermost(key_function), "__code__", None)
    if code is None:
        return set(), set() if signature.arity == 1 else set(signature.parameters)
    if (unmentioned := _unmentioned(code)) is None:
        return set(), set(signature.parameters)
    unused, doubtful = set(), set()
    receivers = lazy_signature(key_function).parameters.values()
    by_position = [each for each in receivers if each.kind <= each.VAR_POSITIONAL]
    by_name = [each for each in receivers if each.kind >= each.KEYWORD_ONLY]
    for index, (name, parameter) in enumerate(signature.parameters.items()):
        if parameter.kind is parameter.VAR_POSITIONAL:
            possible = by_position[index:] or by_position[-1:]
        elif parameter.kind is parameter.VAR_KEYWORD:
            possible = [*by_position[index:], *by_name]
        elif parameter.kind is parameter.KEYWORD_ONLY:
            possible = [each for each in receivers if each.name == name] or by_name[-1:]
        else:
            possible = by_position[index : index + 1] or by_position[-1:]
        if not (kinds := {each.kind for each in possible if each.name not in unmentioned}):
            unused.add(name)
        elif parameter.kind in VARIADIC or kinds.issubset(VARIADIC):
            doubtful.add(name)
    if any(hasattr(layer, "__wrapped__") for layer in layers_of(key_function)):
        return set(), unused | doubtful
    return unused, doubtful
