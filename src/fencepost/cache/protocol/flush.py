"""The write-behind flush: claim, save, acknowledge. The safety argument is in ``behind``."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from fencepost._core.backoff import Backoff
from fencepost._core.port import Port
from fencepost._core.script import OtherServer
from fencepost.cache.format import Unreadable, decode
from fencepost.cache.protocol.behind import (
    Batch,
    JournalShard,
    NoGate,
    Unsaveable,
    Unsaved,
    parse_version,
)
from fencepost.cache.save_errors import is_source_failure, is_value_failure
from fencepost.cache.scripts import Aside, Deferred
from fencepost.errors import FenceRefused, Refused, Superseded
from fencepost.journal.protocol import ShardEpoch, claim, open_shard, retries_exhausted
from fencepost.journal.scripts import Claimed, Closed
from fencepost.observe import FlushRefused, WriteSetAside, WritesSaved

_RETRY_BACKOFF: Final = Backoff(0.5, 60.0)
_MAX_FAILED_SAVES: Final = 16  # This many failed saves without a success are blamed on the source.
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
    failed: list[tuple[Unsaved[Any], Exception]] = field(default_factory=list)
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
    """Save the claimed values. A failing batch is bisected to find the values that cause it."""
    outcome, entries = _Outcome(), []
    for key, journal in journals.items():
        if "version" not in journal:
            continue
        version = parse_version(journal["version"].decode())
        try:
            stored = decode(journal["entry"], key, shard.ctx.codec)
        except Unreadable as error:
            reason = Unsaveable(f"the value cannot be decoded with this cache's codec: {error}")
            outcome.failed.append((Unsaved(key, None, version), reason))
            continue
        entries.append(Unsaved(key, stored.value, version))
    chunks, failures = [tuple(entries)] if entries else [], 0
    while chunks:
        chunk = chunks.pop()
        try:
            await io.call(shard.save, Batch(shard.scope, epoch, fence, chunk))
        except FenceRefused as error:
            outcome.refused = error.by if isinstance(error, Superseded) else "fence"
            break
        except Exception as error:
            failures += 1
            if is_source_failure(error) or (failures >= _MAX_FAILED_SAVES and not outcome.saved):
                outcome.error = error
                break
            if len(chunk) == 1:
                outcome.failed.append((chunk[0], error))
            else:
                middle = len(chunk) // 2
                chunks += [chunk[middle:], chunk[:middle]]
        else:
            outcome.saved += chunk
    return outcome


async def _handle_failed_values(
    io: Port, shard: JournalShard, opened: ShardEpoch, versions: dict[str, str], outcome: _Outcome
) -> tuple[int, int]:
    """Defer or dead-letter the values that failed individually, and return both counts."""
    deferred = aside = 0
    for entry, error in outcome.failed:
        version, keys = versions[entry.key], shard.ctx.keys(entry.key)
        if not isinstance(error, Unsaveable):
            if not outcome.saved and not is_value_failure(error):
                outcome.error = error  # Nothing was saved, so the source itself may be failing.
                continue
            reply: Any = await io.run(
                shard.scripts.defer(
                    (shard.keys.epoch_record, keys.journal, shard.keys.due),
                    (opened.epoch, entry.key, version, _retry_delay_ms(io, shard)),
                    opened.server,
                )
            )
            deferred += isinstance(reply, Deferred)
            if not isinstance(reply, Deferred) or reply.tries < shard.options.tries:
                continue
            deferred -= 1
        # It must fit on one line.
        reason = " ".join(f"{type(error).__name__}: {error}"[:1000].split())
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
                (opened.epoch, entry.key, version, reason, shard.options.dead_letter_limit),
                opened.server,
            )
        )
        aside += isinstance(reply, Aside)
        if shard.hook.listener is not None and not isinstance(reply, Closed):
            kept = isinstance(reply, Aside)
            shard.hook.listener(WriteSetAside(shard.name, entry.key, reason, kept))
    return deferred, aside


def _retry_delay_ms(io: Port, shard: JournalShard) -> int:
    return int(max(_RETRY_BACKOFF.delay(1, io.chance()), shard.options.flush_delay) * 1000)
