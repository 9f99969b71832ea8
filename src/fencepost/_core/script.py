"""Load Lua scripts and build calls to them.

Each operation is one file in a package's ``lua`` folder. The file's header is its contract:

    -- acquire: Acquire the lock if it is free, and issue the next fencing token.
    -- KEYS   lock {ns:lock:name}, fence {ns:lock:name}:f
    -- ARGV   owner, attempt, ttl_ms
    -- needs: now
    -- flags: allow-oom
    -- resend: Safe, because the script recognizes a repeated attempt.
    -- ->     fence   The lock was acquired.
    -- ->     nil     Another owner holds the lock.

- ``KEYS`` and ``ARGV`` list the inputs in order. A last name that ends in ``…`` may repeat.
- ``needs`` includes snippets such as ``_now.lua`` after the header. A ``-- needs:`` line in the
  body includes them at that point. Lua creates a function each time it reaches the definition, so a
  rarely used snippet belongs in the branch that uses it.
- ``flags`` becomes a ``#!lua`` line on Redis 7, Valkey and later versions.
- ``resend`` explains why the call is safe to send twice. Without it, a lost reply is an error.
- Each ``->`` line describes one reply.

The connection that sends a call replaces any ``SERVER`` argument with its server's identity. A call
therefore never carries the identity of a server that has since been replaced.
"""

import errno
import hashlib
import math
import pkgutil
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import cache
from typing import Any, Final

from fencepost.errors import Unavailable

_NEEDS: Final = re.compile(r"^ *-- needs: (.+)\n", re.MULTILINE)
Argument = str | bytes | int | float


class OtherServer(Unavailable):
    """The connection leads to a different server than the call requires. Nothing was sent."""


class _Server:
    """The type of ``SERVER``."""

    def __repr__(self) -> str:
        return "SERVER"


SERVER: Final = _Server()
"""A placeholder argument for the identity of the server that receives the call."""


@dataclass(frozen=True, slots=True)
class Contract:
    """The parsed header of a script."""

    verb: str
    summary: str
    keys: tuple[str, ...]
    argv: tuple[str, ...]
    replies: tuple[str, ...]
    needs: tuple[str, ...] = ()
    flags: tuple[str, ...] = ()
    resend: str = ""


def read_contract(text: str) -> Contract:
    """Parse the header of a script's source.

    Raises:
        ValueError: The source does not start with a name and a summary.
    """
    fields: dict[str, list[str]] = {}
    current = ""
    for line in text.splitlines():
        if not line.startswith("--"):
            break
        body = line[2:].strip()
        keyword, _, rest = body.partition(" ")
        if keyword in ("KEYS", "ARGV", "->", "needs:", "flags:", "resend:"):
            current = keyword
            fields.setdefault(current, []).append(rest.strip())
        elif not current:
            verb, colon, rest = body.partition(":")
            if not colon:
                raise ValueError(f"a script must start with '-- name: summary', got {line!r}")
            current = "summary"
            fields.update({"verb": [verb], "summary": [rest.strip()]})
        else:
            fields[current][-1] += " " + body
    if "verb" not in fields:
        raise ValueError("a script must start with '-- name: summary'")

    def names(keyword: str) -> tuple[str, ...]:
        joined = " ".join(fields.get(keyword, []))
        return tuple(name.strip() for name in joined.split(",") if name.strip())

    return Contract(
        verb=fields["verb"][0],
        summary=" ".join(fields["summary"]),
        keys=names("KEYS"),
        argv=names("ARGV"),
        replies=tuple(fields.get("->", ())),
        needs=names("needs:"),
        flags=names("flags:"),
        resend=" ".join(fields.get("resend:", ())),
    )


@dataclass(slots=True, eq=False, repr=False)
class Call[T]:
    """One request to one server, with the parser for its reply.

    A command has its name and arguments in ``args``. A script call has a ``script``, ``keys`` and
    ``args``. If ``only`` names a server identity, a connection to any other server raises
    ``OtherServer`` without sending. A decision based on one server's state is thus never applied to
    another.

    Treat a call as immutable. It is not frozen, because a frozen dataclass is slower to build.
    There are three exceptions. ``packed`` caches the wire encoding of a command that is sent often.
    ``fallback`` marks a call whose sender can do without the server, as ``with_fallback()`` does.
    ``within`` shortens the call timeout for connecting and retrying, to that many seconds.
    """

    verb: str
    args: tuple[Any, ...]
    parse: Callable[[Any], T]
    keys: tuple[str, ...] = ()
    script: Script[Any] | None = None
    resend: bool = False
    stamped: bool = False
    only: str = ""
    packed: bytes = field(default=b"", init=False)
    fallback: bool = field(default=False, init=False)
    within: float = field(default=math.inf, init=False)

    def words(
        self, identity: str = "", flagged: bool = True, whole: bool = False
    ) -> tuple[Any, ...]:
        """Return the command name and arguments to send.

        Args:
            identity: The value of ``SERVER`` on this connection.
            flagged: Whether the server supports script flags.
            whole: Send the script's source with EVAL instead of its digest with EVALSHA.

        Raises:
            OtherServer: The call is restricted to another server.
        """
        if self.only and self.only != identity:
            raise OtherServer("the server changed after this call was prepared. Nothing was sent")
        script = self.script
        if script is None:
            return self.args
        args = self.args
        if self.stamped and SERVER in args:
            args = tuple([identity if arg is SERVER else arg for arg in args])
        if whole:
            head, body = "EVAL", script.flagged if flagged else script.plain
        else:
            head, body = "EVALSHA", script.flagged_sha if flagged else script.plain_sha
        return (head, body, len(self.keys), *self.keys, *args)

    def __str__(self) -> str:
        return f"{self.verb}({', '.join(map(str, (*self.keys, *self.args)))})"


def _sha(text: str) -> str:
    return hashlib.sha1(text.encode(), usedforsecurity=False).hexdigest()


@dataclass(frozen=True, slots=True, eq=False)
class Script[T]:
    """A Lua script with its contract and the parser for its reply.

    Args:
        contract: The parsed header.
        plain: The Lua source with its snippets included.
        parse: Converts the server's reply to a result.
    """

    contract: Contract
    plain: str
    parse: Callable[[Any], T]
    flagged: str = field(init=False)
    plain_sha: str = field(init=False)
    flagged_sha: str = field(init=False)
    _counts: tuple[int, bool, int, bool, bool, bool, str] = field(init=False)

    def __post_init__(self) -> None:
        flags = self.contract.flags
        flagged = f"#!lua flags={','.join(flags)}\n{self.plain}" if flags else self.plain
        keys, argv = self.contract.keys, self.contract.argv
        more_keys = bool(keys) and keys[-1].endswith("…")
        more_argv = bool(argv) and argv[-1].endswith("…")
        counts = (len(keys) - more_keys, more_keys, len(argv) - more_argv, more_argv)
        traits = (bool(self.contract.resend), self.contract.verb)
        object.__setattr__(self, "flagged", flagged)
        object.__setattr__(self, "plain_sha", _sha(self.plain))
        object.__setattr__(self, "flagged_sha", _sha(flagged))
        object.__setattr__(self, "_counts", (*counts, "server" in argv, *traits))

    def __call__(
        self, keys: Sequence[str], args: Sequence[Argument | _Server] = (), only: str = ""
    ) -> Call[T]:
        """Build a call to this script. ``only`` restricts it to one server identity.

        Raises:
            TypeError: The number of keys or arguments does not match the contract.
        """
        key_count, more_keys, arg_count, more_args, stamped, resend, verb = self._counts
        if len(keys) != key_count and not (more_keys and len(keys) > key_count):
            raise TypeError(f"{self.contract.verb} takes keys {self.contract.keys}, got {keys}")
        if len(args) != arg_count and not (more_args and len(args) > arg_count):
            raise TypeError(f"{self.contract.verb} takes {self.contract.argv}, got {args}")
        return Call(verb, tuple(args), self.parse, tuple(keys), self, resend, stamped, only)

    def with_text(self, plain: str) -> Script[T]:
        """Return a copy of this script with different source code."""
        return Script(self.contract, plain, self.parse)


@cache
def _read_source(package: str, file: str) -> str | None:
    """Return the text of a file, or None if it is missing. ``importlib.resources`` is slower."""
    try:
        data = pkgutil.get_data(package, f"lua/{file}")
    except OSError as error:
        if error.errno not in (0, errno.ENOENT):  # A zip archive reports 0.
            raise
        return None
    return None if data is None else data.decode().replace("\r\n", "\n")


def _snippet(name: str, packages: Sequence[str]) -> str:
    for package in packages:
        if (text := _read_source(package, f"_{name}.lua")) is not None:
            return _include_snippets(text, packages)
    raise FileNotFoundError(f"there is no _{name}.lua in {', '.join(packages)}")


def _include_snippets(text: str, packages: Sequence[str]) -> str:
    def snippets(needs: re.Match[str]) -> str:
        return "".join([_snippet(name, packages) for name in needs[1].split(", ")])

    return _NEEDS.sub(snippets, text)


def load_script[T](
    package: str, verb: str, parse: Callable[[Any], T], snippets: str = ""
) -> Script[T]:
    """Load a script from a package's ``lua`` folder and include its snippets.

    Args:
        package: The dotted name of the package.
        verb: The file name without ``.lua``. The header must start with the same name.
        parse: Converts the server's reply to a result.
        snippets: Another package to search for snippets. ``fencepost._core`` is always searched.

    Raises:
        ValueError: The header is missing or names a different script.
    """
    text = _read_source(package, f"{verb}.lua")
    if text is None:
        raise FileNotFoundError(f"there is no {verb}.lua in {package}")
    contract = read_contract(text)
    if contract.verb != verb:
        raise ValueError(f"{verb}.lua has a header that names {contract.verb!r}")
    packages = [name for name in (package, snippets, __package__) if name]
    needed = [_snippet(name, packages) for name in contract.needs]
    lines = text.splitlines(keepends=True)
    head = next(i for i, line in enumerate(lines) if not line.startswith("--"))
    plain = "".join([*lines[:head], *needed, _include_snippets("".join(lines[head:]), packages)])
    return Script(contract, plain, parse)
