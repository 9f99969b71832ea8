"""The write-behind flush: claim, save, acknowledge. The safety argument is in ``behind``."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from fencepost._core.backoff import Backoff
from fencepost._core.port import Port
from fencepost._core.script import OtherServer
from fencepost._core.text import printable
from fencepost.cache.format import Unreadable, decode
from fencepost.cache.protocol.behind import (
    JournalShard,
    NoGate,
    Unsaveable,
    Unsaved,
    parse_version,
)
from fencepost.cache.protocol.save import BatchSave, Rejection
from fencepost.cache.scripts import Aside, Deferred, Full
from fencepost.errors import FenceRefused, Refused, Superseded
from fencepost.journal.policy import describe
from fencepost.journal.protocol import ShardEpoch, claim, logger_of, open_shard, retries_exhausted
from fencepost.journal.scripts import Claimed, Closed
from fencepost.journal.stalls import record_stall
from fencepost.observe import FlushRefused, WriteSetAside, WritesSaved

_RETRY_BACKOFF: Final = Backoff(0.5, 60.0)
_WAIT_SECONDS: Final = 2.0  # Between retries that do not bring a value closer to a dead letter.
_MAX_JOURNAL_FIELDS: Final = 8  # Upper bound on the hash fields of one key's journal.


@dataclass(frozen=True, slots=True)
class SaveReport:
    """The outcome of write-behind flushes.

    Args:
        entries: Number of values read from the journal.
        saved: Number of values saved to the source.
        deferred: Number of rejected values that will be retried.
        aside: Number of values that were dead-lettered.
    """

    entries: int = 0
    saved: int = 0
    deferred: int = 0
    aside: int = 0

    def __add__(self, other: SaveReport) -> SaveReport:
        return SaveReport(
            self.entries + other.entries,
            self.saved + other.saved,
            self.deferred + other.deferred,
            self.aside + other.aside,
        )

    @property
    def stuck(self) -> int:
        """Number of values that remain in the journal."""
        return self.entries - self.saved - self.aside


@dataclass(slots=True)
class _Outcome:
    """The result of saving a batch. ``refused`` names the fencing check that failed, if any."""

    saved: list[Unsaved[Any]] = field(default_factory=list)
    failed: list[Rejection] = field(default_factory=list)
    untried: list[Unsaved[Any]] = field(default_factory=list)
    source_may_work: bool = False
    refused: str = ""
    error: Exception | None = None


async def flush_keys(
    io: Port, shard: JournalShard, opened: ShardEpoch | None, names: Sequence[str]
) -> tuple[SaveReport, ShardEpoch | None]:
    """Save the current values of some keys. Values written meanwhile wait for the next flush.

    Raises:
        Overloaded: Other flushers or new epochs kept superseding this flush.
        Exception: ``save_many`` failed for a reason other than a bad value. The values that it had
            already saved were acknowledged, and the others remain in the journal.
    """
    ctx, options = shard.ctx, shard.options
    for _ in range(options.rounds):
        if opened is None:
            opened = await open_shard(io, shard)
            continue
        started = io.now()
        claimed = await claim(
            io,
            shard,
            opened,
            shard.scripts.claim,
            [ctx.keys(name).journal for name in names],
            names,
            int(options.claim_time * 1000),
            _MAX_JOURNAL_FIELDS * len(names),
        )
        if claimed is None:
            opened = None
            continue
        journals = {
            name: dict(journal.entries)
            for name, journal in zip(names, claimed.journals, strict=True)
        }
        versions = {
            name: journal.get("version", b"").decode() for name, journal in journals.items()
        }
        outcome = await _save(io, shard, int(opened.epoch), claimed.fence, journals)
        if outcome.refused:
            if shard.hook.listener is not None:
                shard.hook.listener(FlushRefused(shard.name, shard.shard_id.shard, outcome.refused))
            if outcome.refused == "epoch":
                if isinstance(shard.store, NoGate):
                    raise Refused(
                        "save_many uses a gate that this writer does not have; "
                        "pass it as behind(save_many, gate=...)"
                    )
                opened = None
            continue
        # Acknowledge only after the save, and only the saved versions. A due key whose journal was
        # lost has nothing to save, so it is acknowledged too.
        done = [entry.key for entry in outcome.saved]
        done += [name for name, version in versions.items() if not version]
        try:
            acks = await io.all([_ack(shard, opened, key, versions[key], claimed) for key in done])
            deferred, aside = await _handle_failed_values(io, shard, opened, versions, outcome)
            if any(isinstance(ack, Closed) for ack in acks):
                opened = None  # The values were saved, and the next flush acknowledges them.
        except OtherServer:
            opened, deferred, aside = None, 0, 0
        report = SaveReport(len(journals), len(outcome.saved), deferred, aside)
        if shard.hook.listener is not None:
            shard.hook.listener(
                WritesSaved(
                    shard.name,
                    shard.shard_id.shard,
                    report.entries,
                    report.saved,
                    report.deferred,
                    report.aside,
                    io.now() - started,
                )
            )
        if outcome.error is not None:
            raise outcome.error
        return report, opened
    raise retries_exhausted(shard, "a flush")


def _ack(shard: JournalShard, opened: ShardEpoch, key: str, version: str, claimed: Claimed) -> Any:
    keys = shard.ctx.keys(key)
    return shard.scripts.ack(
        (
            shard.keys.epoch_record,
            keys.entry,
            keys.journal,
            shard.keys.due,
            shard.keys.since,
            keys.meta,
        ),
        (
            opened.epoch,
            key,
            version,
            claimed.at_ms,
            int(shard.options.flush_delay * 1000),
            shard.ctx.remember_ms,
        ),
        opened.server,
    )


async def _save(
    io: Port, shard: JournalShard, epoch: int, fence: int, journals: dict[str, dict[str, bytes]]
) -> _Outcome:
    """Decode and save the claimed values."""
    outcome, entries = _Outcome(), []
    for key, journal in journals.items():
        if "version" not in journal:
            continue
        version = parse_version(journal["version"].decode())
        try:
            stored = decode(journal["entry"], key, shard.ctx.codec)
        except Unreadable as error:
            reason = Unsaveable(f"the value cannot be decoded with this cache's codec: {error}")
            outcome.failed.append(Rejection(key, reason, counts=True))
            continue
        entries.append(Unsaved(key, stored.value, version))
    attempt = BatchSave(io, shard, epoch, fence)
    try:
        outcome.failed += await attempt.run(entries)
    except FenceRefused as error:
        outcome.refused = error.by if isinstance(error, Superseded) else "fence"
    except Exception as error:
        outcome.error = error
    outcome.saved, outcome.untried = attempt.result.saved, attempt.result.untried
    outcome.source_may_work = attempt.source_may_work
    return outcome


async def _handle_failed_values(
    io: Port, shard: JournalShard, opened: ShardEpoch, versions: dict[str, str], outcome: _Outcome
) -> tuple[int, int]:
    """Defer or dead-letter the values that failed individually, and return both counts."""
    options = shard.options

    def defer(key: str, seconds: float, *, counts: bool = False) -> Any:
        wait_ms = int(max(min(seconds, options.claim_time), options.flush_delay) * 1000)
        return shard.scripts.defer(
            (shard.keys.epoch_record, shard.ctx.keys(key).journal, shard.keys.due),
            (opened.epoch, key, versions[key], wait_ms, int(counts)),
            opened.server,
        )

    deferred = dead = 0
    for key, error, counts in outcome.failed:
        if not isinstance(error, Unsaveable):
            seconds = _RETRY_BACKOFF.delay(1, io.chance()) if counts else _WAIT_SECONDS
            reply: Any = await io.run(defer(key, seconds, counts=counts))
            if not isinstance(reply, Deferred):
                continue
            if not counts or reply.tries < options.tries:
                deferred += 1
                continue
        reply = await _dead_letter(io, shard, opened, key, versions[key], describe(error))
        dead += isinstance(reply, Aside)
        if isinstance(reply, Full):
            await io.run(defer(key, options.claim_time))
    if outcome.untried:
        await io.all([defer(entry.key, 0.0) for entry in outcome.untried])
    waiting = next((each for each in outcome.failed if not each.counts), None)
    if waiting is not None:
        reason = describe(waiting.error)
        await record_stall(io, shard.keys, reason, rejected=outcome.source_may_work)
        if outcome.saved:
            _log_rejection(io, shard, waiting.key, "will be retried", reason)
        else:
            outcome.error = waiting.error  # The flusher logs it and backs off.
    return deferred, dead


async def _dead_letter(
    io: Port, shard: JournalShard, opened: ShardEpoch, key: str, version: str, reason: str
) -> object:
    """Move a value to the dead letters if there is room, and return the script's reply."""
    keys = shard.ctx.keys(key)
    reply = await io.run(
        shard.scripts.set_aside(
            (
                shard.keys.epoch_record,
                keys.entry,
                keys.journal,
                shard.keys.due,
                shard.keys.since,
                shard.keys.dead_letters,
            ),
            (opened.epoch, key, version, reason, shard.options.dead_letter_limit),
            opened.server,
        )
    )
    if isinstance(reply, Aside):
        _log_rejection(io, shard, key, "is a dead letter; see dead_letters()", reason)
    elif isinstance(reply, Full):
        failure = f"max_dead_letters is reached, so replay or discard some. {reason}"
        _log_rejection(io, shard, key, "stays in the journal", failure)
        await record_stall(io, shard.keys, failure, rejected=True)
    if shard.hook.listener is not None and isinstance(reply, Aside | Full):
        shard.hook.listener(WriteSetAside(shard.name, key, reason, isinstance(reply, Aside)))
    return reply


def _log_rejection(io: Port, shard: JournalShard, key: str, result: str, reason: str) -> None:
    if shard.rejection_log.due(io.now()):
        logger_of(shard).warning(
            "writes %r: the value of %r was not saved and %s: %s",
            shard.name,
            key,
            result,
            printable(reason),
        )
