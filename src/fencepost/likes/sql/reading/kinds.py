"""The reads that return kinds. Each shows the larger of its rows and its own count column."""

from collections import Counter
from collections.abc import Sequence
from typing import Any

import msgspec
from sqlalchemy import URL, Connection, Select, func, select
from sqlalchemy.dialects.postgresql import array

from fencepost._core.iterables import grouped
from fencepost.likes import store
from fencepost.likes.pending import KindsBy, Tally, by_kind
from fencepost.likes.records import new_snapshot
from fencepost.likes.sql.batches.postgres import Precompiled, array_literal, for_pairs
from fencepost.likes.sql.mapping.charsets import SuppressUnstorable
from fencepost.likes.sql.mapping.ids import equals, rows_in
from fencepost.likes.sql.mapping.kinds import KindColumn
from fencepost.likes.sql.mapping.tables import LikeTables
from fencepost.likes.sql.reading.reads import Reads, select_statuses
from fencepost.likes.sql.schema.epochs import scope_of


class KindReads(Reads):
    """The queries of a store with kinds."""

    def __init__(self, tables: LikeTables, kinds: KindColumn, ids: store.Ids, url: URL) -> None:
        super().__init__(tables, ids, url)
        self._kinds = kinds
        self._kind_query = select(kinds.column).where(tables.is_like)
        self._status_statement = (
            Precompiled(_status_query(tables, kinds)) if self.postgres else None
        )

    def states(
        self, connection: Connection, pairs: Sequence[tuple[store.Id, store.Id]]
    ) -> KindsBy[tuple[store.Id, store.Id]]:
        rows = self.rows_of(connection, pairs, self._kind_query)
        return self._kinds.by_owner((pair, kind) for pair, (kind,) in rows)

    def tallies(self, connection: Connection, items: Sequence[store.Id]) -> dict[store.Id, Tally]:
        """Return the counts of each item that exists."""
        rows = count_kinds(connection, self._tables, self._kinds, self.existing(connection, items))
        return with_columns(connection, self._tables, rows)

    def snapshot_many(
        self, connection: Connection, requests: Sequence[store.SnapshotRequest]
    ) -> list[store.Snapshot]:
        tables = self._tables
        epochs = self.epochs(connection, [request.place for request in requests])
        tallies = self.tallies(connection, [*{request.item for request in requests}])
        small = {r for r in requests if r.item in tallies and tallies[r.item] <= r.full_max}
        query = select(*tables.identity).where(tables.is_like)
        rows = rows_in(connection, query, tables.like_item, [*{request.item for request in small}])
        # The foreign key column may return another Python type than the id column.
        of_item = grouped((str(item), (user, kind)) for item, user, kind in rows)
        states = self.states(connection, [(r.item, r.user) for r in requests if r.user is not None])
        snapshots = []
        for request in requests:
            shard, item, user, _ = request
            users = self._kinds.by_owner(of_item.get(str(item), ())) if request in small else None
            state = user is not None and states.get((item, user), False)
            snapshots.append(
                new_snapshot(epochs.get(scope_of(shard), 0), tallies.get(item), users, state)
            )
        return snapshots

    def statuses(self, connection: Connection, request: store.StatusRequest) -> store.Statuses:
        """Return the epochs, counts and states of one snapshot. PostgreSQL needs one statement."""
        if self._status_statement is not None:
            return self._statuses_at_once(connection, self._status_statement, request)
        places, items, pairs, _ = request
        epochs = self.epochs(connection, places)
        tallies = self.tallies(connection, items)
        states = self.states(connection, pairs)
        return store.Statuses(
            [epochs.get(scope_of(place), 0) for place in places],
            [*map(tallies.get, items)],
            KindsBy({index: states[pair] for index, pair in enumerate(pairs) if pair in states}),
        )

    def _statuses_at_once(
        self, connection: Connection, statement: Precompiled, request: store.StatusRequest
    ) -> store.Statuses:
        kinds = self._kinds
        parameters = {
            "shards_scope": array_literal([*map(scope_of, request.places)]),
            "wanted_id": array_literal(request.items),
            "given_p_item": array_literal([item for item, _ in request.pairs]),
            "given_p_user": array_literal([user for _, user in request.pairs]),
        }
        (document,) = statement.one(connection, parameters)
        epochs, counts, rows = msgspec.json.decode(document)
        dialect = connection.dialect
        convert = kinds.column.type.dialect_impl(dialect).result_processor(dialect, None)
        kind_of = convert or (lambda stored: stored)  # JSON has bypassed the column's type.

        def tally(numbers: list[Any]) -> Tally:
            return Tally({kinds.key(kind_of(stored)): number for stored, number in numbers})

        def kept_tally(found: list[Any]) -> Tally:
            numbers, stored = found
            return _at_least_columns(self._tables, tally(numbers), stored)

        count = kept_tally if self._tables.kept_counts else tally
        return store.Statuses(
            [epoch or 0 for epoch in epochs],
            [None if numbers is None else count(numbers) for numbers in counts],
            kinds.by_owner((index, kind_of(stored)) for stored, index in rows),
        )

    def scan_likers(
        self, connection: Connection, item: store.Id, limit: int, after: store.Id | None
    ) -> KindsBy[store.Id]:
        """Return a page of users, so that no page ends between the kinds of one."""
        tables = self._tables
        user = tables.like_user
        later = (
            select(user)
            .order_by(user)
            .where(
                equals(connection, tables.like_item, item),
                tables.is_like,
                user.is_not(None) if after is None else user > after,
            )
        )
        last = connection.scalar(later.distinct().offset(limit - 1).limit(1))
        page = later if last is None else later.where(user <= last)
        rows = connection.execute(page.add_columns(self._kinds.column)).all()
        return self._kinds.by_owner((owner, kind) for owner, kind in rows)

    # A kind that the column or the connection cannot represent has no rows, but it can be pending.

    def likers(self, *args: Any, **kwargs: Any) -> store.Listed:
        with SuppressUnstorable():
            return super().likers(*args, **kwargs)
        return store.Listed([], [])

    def liked_by(self, *args: Any, **kwargs: Any) -> store.Listed:
        with SuppressUnstorable():
            return super().liked_by(*args, **kwargs)
        return store.Listed([], [])

    def count_liked_by(self, *args: Any, **kwargs: Any) -> int:
        with SuppressUnstorable():
            return super().count_liked_by(*args, **kwargs)
        return 0

    def likers_many(
        self,
        connection: Connection,
        requests: Sequence[store.LikersRequest | store.ReactorsRequest],
    ) -> list[store.Listed]:
        with SuppressUnstorable():
            return super().likers_many(connection, requests)
        return [
            self.likers(connection, item, limit, None, *rest) for item, limit, *rest in requests
        ]


def likes_by_kind(tables: LikeTables) -> Select[Any]:
    """Return a query for each item, its kinds if the store has any, and their number of likes."""
    kinds = tables.kinds
    query = select(tables.like_item, *tables.identity[2:], tables.number_of_likes)
    return query.where(tables.is_like).group_by(tables.like_item, *(kinds.groups if kinds else ()))


def count_kinds(
    connection: Connection, tables: LikeTables, kinds: KindColumn, items: Sequence[store.Id]
) -> dict[store.Id, Tally]:
    """Return the number of each item's rows of each kind."""
    rows = rows_in(connection, likes_by_kind(tables), tables.like_item, items)
    found = grouped((str(item), (kinds.key(kind), number)) for item, kind, number in rows)
    return {item: Tally(dict(found.get(str(item), ()))) for item in items}


def with_columns(
    connection: Connection, tables: LikeTables, rows: dict[store.Id, Tally]
) -> dict[store.Id, Tally]:
    """Return the counts that a status shows for items with these rows."""
    if not tables.kept_counts:
        return rows
    query = select(tables.item, *tables.kept_counts.values())
    found = rows_in(connection, query, tables.item, [*rows])
    return rows | {item: _at_least_columns(tables, rows[item], stored) for item, *stored in found}


def _at_least_columns(tables: LikeTables, rows: Tally, stored: Sequence[Any]) -> Tally:
    """Return the larger of each kind's rows and its value among those of ``kept_counts``."""
    columns = zip(tables.kept_counts, stored, strict=True)
    return Tally(by_kind(rows) | Counter({key: int(number or 0) for key, number in columns}))


def _status_query(tables: LikeTables, kinds: KindColumn) -> Any:
    numbers = (
        select(func.json_build_array(kinds.column, tables.number_of_likes))
        .where(tables.of_item, tables.is_like)
        .group_by(*kinds.groups)
        .correlate(tables.items)
    )
    counts = func.to_json(func.array(numbers.scalar_subquery()))
    if tables.kept_counts:  # A function takes at most 100 arguments, but an array has no limit.
        counts = func.json_build_array(counts, array([*tables.kept_counts.values()]))
    rows = for_pairs(tables, select(kinds.column).where(tables.is_like))
    states = rows.with_only_columns(func.json_build_array(*rows.selected_columns))
    return select_statuses(tables, counts, states)
