"""Redis writes that check a fencing token. ``fencepost.sql.guards`` does the same for SQL.

A holder can be paused for longer than its lease between a check and a write. The resource must
therefore store the highest token it has seen, and compare it atomically with each write.
"""

from collections.abc import Sequence
from typing import Any, Final

from fencepost._core import validate
from fencepost._core.fenced import Fenced, refusal
from fencepost._core.keys import gate_of
from fencepost._core.port import run_sync
from fencepost._core.script import Argument, Call, load_script
from fencepost._core.validate import Duration
from fencepost.errors import Refused, ServerError
from fencepost.lock.context import LockContext

_MAX_EXPIRY: Final = 100 * 366 * 86_400


def _parse_set(reply: list[Any]) -> None:
    if reply[0] == b"REFUSED":
        raise refusal("the write", int(reply[1]))


FENCED_SET: Final = load_script(__package__, "fenced_set", _parse_set)
_WRAPPER: Final = load_script(__package__, "fenced", lambda reply: reply)


def _expiry_ms(name: str, duration: Duration | None) -> int:
    """Convert an expiry to milliseconds. The scripts read 0 as no expiry."""
    if duration is None:
        return 0
    return int(validate.seconds(name, duration, 0.001, _MAX_EXPIRY) * 1000)


def fenced_set(
    key: str, value: Argument, lease: Fenced, ttl: Duration | None, remember: Duration | None
) -> Call[None]:
    """Build the call for ``Client.fenced_set()``."""
    remember_ms, ttl_ms = _expiry_ms("remember", remember), _expiry_ms("ttl", ttl)
    if 0 < remember_ms < ttl_ms:
        raise Refused("remember must be at least ttl, so that the fencing token outlives the value")
    return FENCED_SET((gate_of(key), key), (lease.fence, lease.token, remember_ms, value, ttl_ms))


class _FencedScript:
    def __init__(self, client: LockContext, text: str) -> None:
        if not text.strip() or text.lstrip().startswith("#!"):
            raise Refused("a fenced script must be non-empty Lua source without a '#!lua' line")
        self._client = client
        self._script = _WRAPPER.with_text(_WRAPPER.plain.replace("--BODY--", text))

    async def _run(
        self,
        lease: Fenced,
        keys: Sequence[str],
        args: Sequence[Argument],
        gate: str | None,
        remember: Duration | None,
    ) -> Any:
        if gate is None:
            if not keys:
                raise Refused("a fenced script needs at least one key, or gate=")
            gate = gate_of(keys[0])
        remember_ms = _expiry_ms("remember", remember)
        call = self._script((gate, *keys), (lease.fence, lease.token, remember_ms, *args))
        try:
            return await self._client.port.run(call)
        except ServerError as error:
            if error.code == "FENCED":
                _, newer_fence, *_ = str(error).split()
                raise refusal("the script", int(newer_fence)) from None
            raise


class AsyncFencedScript(_FencedScript):
    """A Lua script with a fencing check, from ``AsyncClient.fenced_script()``."""

    async def run(
        self,
        lease: Fenced,
        keys: Sequence[str],
        args: Sequence[Argument] = (),
        *,
        gate: str | None = None,
        remember: Duration | None = None,
    ) -> Any:
        """Run the script and return its reply, unless a newer lock holder has written.

        Args:
            lease: A lease, a term, or any object with ``fence`` and ``token`` attributes.
            keys: The script's ``KEYS``.
            args: The script's ``ARGV``.
            gate: Key that stores the highest fencing token, in the same cluster slot as ``keys``.
                Defaults to ``{key}:fence`` for the first key.
            remember: Seconds to keep the token after the last run. None keeps it forever.

        Raises:
            FenceRefused: A newer holder has written. The script did not run.
            OutcomeUnknown: The reply was lost. The script ran once or not at all.
            ServerError: The script raised an error.
        """
        return await self._run(lease, keys, args, gate, remember)


class FencedScript(_FencedScript):
    """A Lua script with a fencing check, from ``Client.fenced_script()``."""

    def run(
        self,
        lease: Fenced,
        keys: Sequence[str],
        args: Sequence[Argument] = (),
        *,
        gate: str | None = None,
        remember: Duration | None = None,
    ) -> Any:
        """Run the script and return its reply, unless a newer lock holder has written.

        Args:
            lease: A lease, a term, or any object with ``fence`` and ``token`` attributes.
            keys: The script's ``KEYS``.
            args: The script's ``ARGV``.
            gate: Key that stores the highest fencing token, in the same cluster slot as ``keys``.
                Defaults to ``{key}:fence`` for the first key.
            remember: Seconds to keep the token after the last run. None keeps it forever.

        Raises:
            FenceRefused: A newer holder has written. The script did not run.
            OutcomeUnknown: The reply was lost. The script ran once or not at all.
            ServerError: The script raised an error.
        """
        return run_sync(self._run(lease, keys, args, gate, remember))
