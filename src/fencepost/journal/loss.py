"""Logs the events in which acknowledged changes may have been lost."""

import logging
from collections.abc import Callable
from dataclasses import dataclass, field

from fencepost._core.commands import parse_map
from fencepost._core.port import Port
from fencepost.errors import FencepostError
from fencepost.journal.protocol import Incident, Shard, ask_server, log_about


@dataclass(eq=False)
class LossLog:
    """Logs one line per incident, although each shard detects the incident separately.

    Pass an instance to ``open_now`` as ``on_incident``.

    Args:
        check_own_changes: Called with a shard's number after the server has changed. It returns
            whether it has started a check of this process's changes, which reports a loss itself.
        all_committed: Returns whether every acknowledged change is known to be in the source.
    """

    check_own_changes: Callable[[int], bool] = lambda _: False
    all_committed: Callable[[], bool] = lambda: False
    source_restored: bool = False
    """Set when a restore is detected. The owner resets it after discarding its cache."""
    never_opened: set[int] = field(default_factory=set)
    """Shards whose first epoch an adoption has just stored. They had no record to lose."""
    _reported: dict[Incident, tuple[str, set[int]]] = field(default_factory=dict)

    async def __call__(self, io: Port, shard: Shard, incident: Incident, server: str) -> None:
        self.source_restored |= incident in (Incident.SOURCE_RESTORED, Incident.SOURCE_MOVED)
        last_server, numbers = self._reported.get(incident, ("", set()))
        number = shard.shard_id.shard
        if incident is Incident.DATA_MISSING and number in self.never_opened:
            return
        if server == last_server and number not in numbers:
            numbers.add(number)
            return
        self._reported[incident] = (server, {number})
        level, message = logging.WARNING, incident.value
        if incident is Incident.SOURCE_MOVED:
            level = logging.INFO
        elif incident is Incident.DATA_MISSING and self.all_committed():
            message = "the server has lost its data; committed changes are safe in the database"
        elif incident is Incident.SERVER_CHANGED and self.all_committed():
            level = logging.INFO
            message = (
                "the server restarted or failed over; committed changes are safe in the database"
            )
        elif incident is Incident.SERVER_CHANGED and await _restarted_without_loss(io, shard):
            level, message = logging.INFO, "the server restarted from a synced append-only file"
        elif incident is Incident.SERVER_CHANGED and self.check_own_changes(number):
            level = logging.INFO
            message = "the server restarted or failed over; checking this process's latest changes"
        log_about(shard, "%s", message, level=level)


async def _restarted_without_loss(io: Port, shard: Shard) -> bool:
    """Return whether the server syncs every write to disk and is not a promoted replica."""
    try:
        reply = await ask_server(io, shard, "CONFIG", "GET", "append*")
        replication = await ask_server(io, shard, "INFO", "replication")
    except FencepostError:
        return False
    config = parse_map(reply)
    return (
        config.get(b"appendonly") == b"yes"
        and config.get(b"appendfsync") == b"always"
        and b"second_repl_offset:-1" in replication
    )
