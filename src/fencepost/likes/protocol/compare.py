"""Finds the differences between an item's cached state, its journal and its rows."""

from __future__ import annotations

from dataclasses import dataclass

from fencepost._core.keys import field_of, user_of
from fencepost.likes import scripts as s
from fencepost.likes.store import Id, Ids, Inspected


@dataclass(frozen=True, slots=True)
class Difference:
    """An inconsistency found by an audit.

    Args:
        item: The item id.
        kind: ``rows``: the count column differs from the number of rows. ``count``: the cached
            count is wrong. ``heart``: a user's cached state is wrong. ``orphan``: a deleted item
            has pending changes. ``superseded``: the journal holds changes older than SQL's state.
            ``stranded``: pending changes were not scheduled for a flush.
        expected: The correct value.
        found: The actual value.
        explanation: The likely cause.
    """

    item: Id
    kind: str
    expected: str
    found: str
    explanation: str


@dataclass(frozen=True, slots=True)
class ItemState:
    """One item in Redis and in SQL at one instant.

    Attributes:
        count: The cached count, or None.
        states: The cached states of the users that were asked for.
        scheduled: Whether a flush was due.
    """

    count: int | None
    states: dict[str, str]
    journal: dict[str, str]
    scheduled: bool
    sql: Inspected


def outdated_entries(ids: Ids, state: ItemState) -> set[str]:
    """Return the journal fields that a flush would skip although they disagree with SQL.

    An entry that is committed but not yet acknowledged is also old, but its row agrees with it.
    """
    has_row = {field_of(ids.user_key(user)) for user in state.sql.liked}
    changes = {field: s.read_version(entry) for field, entry in state.journal.items()}
    return {
        field
        for field, (liked, version) in changes.items()
        if version <= state.sql.version and liked != (field in has_row)
    }


def compare(ids: Ids, item: str, state: ItemState, superseded: set[str]) -> list[Difference]:
    """Return an item's differences. ``superseded`` names the outdated journal fields."""
    journal, sql, is_cached = state.journal, state.sql, state.count is not None
    differences: list[Difference] = []

    def report(kind: str, expected: object, found: object, cause: str) -> None:
        differences.append(Difference(ids.item_id(item), kind, str(expected), str(found), cause))

    if journal and not state.scheduled:
        cause = "the server lost the list of due items; the changes are now scheduled"
        report("stranded", "a scheduled flush", f"{len(journal)} unscheduled changes", cause)
    if sql.count is None:
        cause = "the item was deleted directly in SQL, or forget_item() has not finished"
        if journal:
            report("orphan", "no changes", f"{len(journal)} changes", cause)
        if is_cached:
            report("count", "no such item", state.count, cause)
        return differences
    if sql.count != sql.rows:
        report("rows", sql.rows, sql.count, "rows or the count column were changed directly in SQL")
    if superseded:
        cause = "the server came back with an older journal; a flush skips these changes"
        report("superseded", "newer changes only", f"{len(superseded)} outdated changes", cause)
    if not is_cached:
        return differences

    has_row = {field_of(ids.user_key(user)) for user in sql.liked}
    pending = {
        field: s.read_version(entry)[0]
        for field, entry in journal.items()
        if field not in superseded
    }
    true_count = sql.rows + sum(liked - (field in has_row) for field, liked in pending.items())
    cause = "rows were changed directly in SQL; call invalidate() after such writes"
    if state.scheduled and not journal:
        cause = "the server lost the item's journal, so these changes never reached SQL"
    if state.count != true_count:
        report("count", true_count, state.count, cause)
    for field, value in sorted(state.states.items()):
        shown, liked = value == "1", pending.get(field, field in has_row)
        if shown != liked:
            report("heart", f"{ids.user_id(user_of(field))}: {liked}", shown, cause)
    return differences
