"""Calls ``save_many`` and gathers the evidence that ``fencepost.journal.policy`` needs.

The control is a probe by the gate, or by the SQLAlchemy engine that raised the error. Other sources
allow no experiment, because ``save_many`` need not accept an empty batch. The evidence is then how
far the call got, and whether other values were saved.
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from typing import Any, Final, NamedTuple

from fencepost._core.port import Port
from fencepost.cache.protocol.behind import Batch, JournalShard, Unsaveable, Unsaved
from fencepost.errors import FenceRefused, OutcomeUnknown, Unavailable
from fencepost.journal.policy import Control, Decision, Failure, Isolated, isolate

OUTAGE_GRACE = 5.0
"""Seconds for which an error that resembles an outage must last before it counts against a value."""
# The names that PEP 249 and connection pools use for failures of the source itself.
_OUTAGE_NAMES: Final = frozenset({"OperationalError", "InterfaceError", "TimeoutError"})
# The SQLSTATE classes that concern the connection, the transaction, the schema or the server.
_OUTAGE_STATES: Final = ("08", "25", "28", "3D", "40", "42", "53", "55", "57", "58")
_TOO_LONG: Final = "22001"  # Unlike most errors, this one cannot occur regardless of the value.


class Rejection(NamedTuple):
    """A value that failed alone. ``counts`` is false if the source may be at fault."""

    key: str
    error: Exception
    counts: bool


class _WatchedBatch(Batch[Any]):
    """Records whether its values were read. They cannot have caused an earlier error."""

    __slots__ = ("_was_read",)

    def __getattribute__(self, name: str) -> Any:
        if name == "entries":
            object.__setattr__(self, "_was_read", True)
        return object.__getattribute__(self, name)


class BatchSave:
    """One flush's attempt to save its claimed values.

    Attributes:
        result: The values that were saved, that failed alone, and that were not tried.
    """

    def __init__(self, io: Port, shard: JournalShard, epoch: int, fence: int) -> None:
        self.result: Isolated[Unsaved[Any]] = Isolated()
        self._io, self._shard, self._epoch, self._fence = io, shard, epoch, fence
        self._controls: dict[str, Control] = {}

    @property
    def source_may_work(self) -> bool:
        """Whether the source saved a value, or any control did not fail."""
        controls = self._controls.values()
        return bool(self.result.saved) or any(each is not Control.FAILED for each in controls)

    async def run(self, entries: Sequence[Unsaved[Any]]) -> list[Rejection]:
        """Save what can be saved, and return the values that failed alone.

        Raises:
            FenceRefused: Another flusher or a new epoch has superseded this flush.
            Exception: The error of ``save_many``, if the source accepts no writes.
        """
        policy, result = self._shard.policy, self.result
        groups = policy.groups(entries, _identify)
        await isolate(groups, self._save, result, lambda: bool(result.saved))
        if result.saved:
            policy.record_success()
        failures = [self._failure(entry, error) for entry, error in result.failed]
        # The journal counts up to the option `tries`, so that all flushers share the count.
        decisions = policy.decide(failures, self._io.now())
        return [
            Rejection(entry.key, error, decision is Decision.DEAD_LETTER)
            for (entry, error), decision in zip(result.failed, decisions, strict=True)
        ]

    def _failure(self, entry: Unsaved[Any], error: Exception) -> Failure:
        control = self._controls[entry.key]
        if control is Control.INCONCLUSIVE and (self.result.saved or _sqlstate(error) == _TOO_LONG):
            control = Control.PASSED
        grace = OUTAGE_GRACE if _resembles_outage(error) else 0.0
        return Failure(_identify(entry), entry.key, control, grace=grace)

    async def _save(self, entries: Sequence[Unsaved[Any]]) -> Exception | None:
        shard = self._shard
        batch = _WatchedBatch(shard.scope, self._epoch, self._fence, tuple(entries))
        watch = shard.watch(len(entries))
        try:
            with watch:
                await self._io.call(shard.save, batch)
        except (FenceRefused, Unavailable, OutcomeUnknown):
            raise
        except Exception as error:
            was_read = hasattr(batch, "_was_read")
            if not was_read and _resembles_outage(error):
                raise
            # A control after the first failure ends the flush early during an outage.
            if len(entries) == 1 or not self._controls:
                probe = getattr(shard.store, "probe", None) or getattr(watch, "probe", None)
                self._controls[entries[0].key] = await self._control(probe, error, was_read)
            return error
        return None

    async def _control(self, probe: Any, error: Exception, was_read: bool) -> Control:
        if isinstance(error, Unsaveable):
            return Control.PASSED
        if probe is None:
            control = Control.FAILED if _resembles_outage(error) else Control.INCONCLUSIVE
        else:
            try:
                control = await self._io.call(probe, self._shard.shard_id, error)
            except Exception:
                raise error from error.__cause__
        return control if was_read else Control.FAILED


def _identify(entry: Unsaved[Any]) -> Hashable:
    return entry.key, entry.version


def _resembles_outage(error: BaseException) -> bool:
    """Return whether an error needs more evidence than others. It never exempts a value for good."""
    if isinstance(error, Unsaveable):
        return False
    if state := _sqlstate(error):
        return state.startswith(_OUTAGE_STATES)
    return any(
        isinstance(link, OSError)
        or getattr(link, "connection_invalidated", False)
        or any(base.__name__ in _OUTAGE_NAMES for base in type(link).__mro__)
        for link in _causes(error)
    )


def _sqlstate(error: BaseException) -> str:
    """Return the SQLSTATE of an error or of its causes, or an empty string."""
    for link in _causes(error):
        state = getattr(link, "sqlstate", None) or getattr(link, "pgcode", None)
        if not state and link.args and isinstance(link.args[0], dict):
            state = link.args[0].get("C")  # pg8000
        if isinstance(state, str) and state != "HY000":  # HY000 is MySQL's "general error".
            return state
    return ""


def _causes(error: BaseException) -> list[BaseException]:
    chain = [error]
    while (cause := chain[-1].__cause__) is not None and cause not in chain:
        chain.append(cause)
    return chain
