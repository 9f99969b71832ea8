"""Pending changes of an item that another Redis server has saved since they were made.

A flush skips them. After a restore of the server they were saved already, and their users may have
taken them back. After a move to another server they were never saved. Nothing tells the two apart,
so each change that the rows do not show becomes a dead letter.
"""

from collections.abc import Sequence

from sqlalchemy import Connection

from fencepost._core.iterables import grouped
from fencepost.journal.protocol import ShardId
from fencepost.likes.pending import holds
from fencepost.likes.records import OVERTAKEN, change_in, new_dead_letter
from fencepost.likes.sql.reading.reads import Reads
from fencepost.likes.sql.schema import dead_letters
from fencepost.likes.sql.schema.epochs import scope_of
from fencepost.likes.store import Change, Id, Ids


def set_aside(
    connection: Connection,
    reads: Reads,
    ids: Ids,
    shard: ShardId,
    pending: Sequence[tuple[Id, Change]],
    epoch: int,
) -> None:
    """Record the changes of the items that were saved after ``epoch``."""
    versions = reads.committed_versions(connection, scope_of(shard), {item for item, _ in pending})
    newer = {item: version for item, version in versions.items() if version[0] > epoch}
    skipped = [(item, c) for item, c in pending if item in newer and c.version <= newer[item]]
    if not skipped:
        return
    states = reads.states(connection, [(item, change.user) for item, change in skipped])
    known = dead_letters.of_changes(connection, ids, shard.scope, grouped(skipped))
    superseded = {(old.item, old.user) for old, new in known if old.version >= new.version}
    letters = [
        new_dead_letter(item, change, OVERTAKEN)
        for item, change in skipped
        if (pair := (item, change.user)) not in superseded
        and not holds(change_in(change), states.get(pair))
    ]
    dead_letters.record(connection, ids, shard.scope, letters, limited=False)
