"""Run a script on a real server from a given state, in one round trip.

A wrapper script (``sandbox.lua``) restores the state, runs the call and returns the new state. This
makes each step a pure function that the explorer can memoize. The wrapper simulates ``TIME`` and
``INFO``. It also reports access to undeclared keys, because Redis Cluster and the partial-order
reduction both rely on the declarations.
"""

import re
from collections.abc import Sequence
from importlib import resources
from typing import Any, Final

from fencepost._core import commands
from fencepost._core.port import Port, run_sync
from fencepost._core.script import SERVER, Call, Contract, Script
from fencepost.testing.sim.world import ServerState
from fencepost.wire.resp import error_of

_WRAPPER: Final = (
    resources.files("fencepost.testing").joinpath("lua", "sandbox.lua").read_text(encoding="utf-8")
)
_COMMAND: Final = "return redis.call(unpack(ARGV))"
_NOTHING: Final = "return 1"
_LINE: Final = re.compile(r"(?<=user_script:)\d+")
_BODY_OFFSET: Final = _WRAPPER.partition("--BODY--")[0].count("\n")


class UndeclaredKey(AssertionError):
    """A script accessed a key that is not in its ``KEYS``."""


class Sandbox:
    """Runs commands and scripts against snapshots of the server's state.

    Args:
        port: A sync port to a server that may be flushed.
    """

    def __init__(self, port: Port) -> None:
        self._port = port
        self._wrapped: dict[str, Script[Any]] = {}
        self.calls = 0
        self.reading: Call[Any] = self._script(_DUMP_ONLY, raw=True)((), ())
        """A call that returns the server's data in the format of ``ServerState.words``."""

    def run(self, state: ServerState, call: Call[Any]) -> tuple[Any, ServerState]:
        """Restore ``state`` and run one call in it.

        Args:
            state: The state to start from.
            call: A script call or a command. The caller must check ``call.only``.

        Returns:
            The raw reply, or the exception for an error reply, and the resulting state.

        Raises:
            UndeclaredKey: The script accessed a key that is not in ``call.keys``.
        """
        self.calls += 1
        return self._unwrap(state, call, run_sync(self._port.run(self._wrap(state, call))))

    def run_all(
        self, asked: Sequence[tuple[ServerState, Call[Any]]]
    ) -> list[tuple[Any, ServerState]]:
        """Run several calls in one round trip, each from its own state."""
        self.calls += len(asked)
        replies = run_sync(self._port.all([self._wrap(*pair) for pair in asked]))
        return [self._unwrap(*pair, reply) for pair, reply in zip(asked, replies, strict=True)]

    def _wrap(self, state: ServerState, call: Call[Any]) -> Call[Any]:
        body = _COMMAND if call.script is None else call.script.plain
        arguments = [state.greeted if argument is SERVER else argument for argument in call.args]
        # Any argument of a plain command counts as a declared key.
        keys = (
            [argument for argument in call.args if argument is not SERVER]
            if call.script is None
            else list(call.keys)
        )
        return self._call(body, state, keys, arguments)

    def _unwrap(self, state: ServerState, call: Call[Any], reply: Any) -> tuple[Any, ServerState]:
        ok, undeclared, snapshot, *rest = reply
        if undeclared:
            raise UndeclaredKey(
                f"{call.verb} used {undeclared.decode()}, which it did not declare: {call}"
            )
        answer = rest[0] if rest else None
        if not ok:
            answer = error_of(_LINE.sub(_body_line, bytes(rest[0]).decode()))
        return answer, state._replace(words=tuple(snapshot))

    def send(self, call: Call[Any]) -> Any:
        """Run a call unchanged on the server's current data, and return its parsed reply."""
        self.calls += 1
        return run_sync(self._port.run(call))

    def putting(self, state: ServerState) -> Call[Any]:
        """Return a call that replaces the server's data with ``state``."""
        return self._call(_NOTHING, state, [], [])

    def _call(
        self, body: str, state: ServerState, keys: list[Any], arguments: list[Any]
    ) -> Call[Any]:
        run_id, _, replication = state.identity.partition(":")
        head = (state.clock_ms, run_id, replication, state.policy, len(state.words))
        argv: tuple[Any, ...] = (*head, *state.words, len(keys), *keys, *arguments)
        return self._script(body)((), argv)

    def _script(self, body: str, raw: bool = False) -> Script[Any]:
        script = self._wrapped.get(body)
        if script is None:
            text = body if raw else _WRAPPER.replace("--BODY--", body)
            contract = Contract(
                "sandbox", "", (), ("argument…",), (), resend="it restores the state first"
            )
            script = self._wrapped[body] = Script(contract, text, commands.unchanged)
        return script


def _body_line(number: re.Match[str]) -> str:
    """Convert a line number in the wrapper to one in the wrapped script."""
    return str(int(number[0]) - _BODY_OFFSET)


# The final section of the wrapper, which only dumps the state.
_DUMP_ONLY: Final = _WRAPPER[_WRAPPER.index("local state = {}") :].replace(
    "return {ok and 1 or 0, undeclared, state, reply}", "return state"
)
