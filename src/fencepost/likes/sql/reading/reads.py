"""The read-only transactions of a like store."""

import contextlib
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, Final
from uuid import UUID

import msgspec
import sqlalchemy as sa

from fencepost._core.iterables import grouped
from fencepost.errors import Refused
from fencepost.journal.protocol import ShardId
from fencepost.likes import store
from fencepost.likes.pending import State, has, states_of
from fencepost.likes.records import CountedRequests
from fencepost.likes.sql.batches import postgres
from fencepost.likes.sql.batches.sqlite import NotEncodable, SqliteBatches, is_supported
from fencepost.likes.sql.mapping.ids import array_element_type, equals, fits_array, ids_in, rows_in
from fencepost.likes.sql.mapping.tables import LikeTables
from fencepost.likes.sql.reading.lists import first_likers, from_all_rows, page
from fencepost.likes.sql.schema import versions
from fencepost.likes.sql.schema.epochs import scope_of
from fencepost.likes.store import Id
from fencepost.sql.fence import fences

_FEW_USERS: Final = 20


class Reads:
    """Queries on a plain connection, shared by the sync and async stores.

    Most methods implement the ``LikeStore`` method of the same name.
    """

    def __init__(self, tables: LikeTables, ids: store.Ids, url: sa.URL) -> None:
        self._ids = ids
        self._tables = tables
        self.sqlite = SqliteBatches(tables) if is_supported(tables.dialect, url) else None
        id_columns = tables.item, tables.like_item, tables.like_user
        uses_arrays = tables.dialect.name == "postgresql" and all(map(fits_array, id_columns))
        self.postgres = postgres.PostgresBatches(tables) if uses_arrays else None
        self.postgres_snapshots: PostgresSnapshots | None = None
        self._status_statements: dict[bool, postgres.Precompiled] = {}
        if uses_arrays and tables.kinds is None:
            self.postgres_snapshots = PostgresSnapshots(tables)
            for exact in (False, True):
                query = _status_query(tables, exact=exact)
                self._status_statements[exact] = postgres.Precompiled(query)

    def snapshot_many(
        self, connection: sa.Connection, requests: Sequence[store.SnapshotRequest]
    ) -> list[store.Snapshot]:
        """Read epochs, counts, likers and single rows for all requests, one statement for each."""
        tables = self._tables
        epochs = self.epochs(connection, [request.place for request in requests])
        items = list({request.item for request in requests})
        query = sa.select(tables.item, tables.count_or_zero)
        counts = dict(rows_in(connection, query, tables.item, items))
        limits = {
            item: full_max
            for _, item, _, full_max in sorted(requests, key=lambda request: request.full_max)
            if item in counts and counts[item] <= full_max
        }
        likers = self._all_likers(connection, limits)
        pairs = {(item, user) for _, item, user, _ in requests if user is not None}
        liked = self.find_likes(connection, [pair for pair in pairs if pair[0] not in likers])
        liked.update(pair for pair in pairs if pair[1] in likers.get(pair[0], ()))
        snapshots = []
        for shard, item, user, full_max in requests:
            complete = item in likers and max(counts[item], len(likers[item])) <= full_max
            users = likers[item] if complete else None
            has_row = item in counts and (item, user) in liked
            epoch = epochs.get(scope_of(shard), 0)
            snapshots.append(store.Snapshot(epoch, counts.get(item), users, has_row))
        return snapshots

    def statuses(self, connection: sa.Connection, request: store.StatusRequest) -> store.Statuses:
        """Return the epochs, counts and rows of one snapshot."""
        places, items, pairs, limit = request
        scopes, tables = [*map(scope_of, places)], self._tables
        if self._status_statements:
            parameters = {
                "shards_scope": postgres.array_literal(scopes),
                "wanted_id": postgres.array_literal(items),
                "pairs_item": postgres.array_literal([item for item, _ in pairs]),
                "pairs_member": postgres.array_literal([user for _, user in pairs]),
                "exact_up_to": limit,
            }
            (document,) = self._status_statements[limit is not None].one(connection, parameters)
            epochs, counts, positions = msgspec.json.decode(document)
            return store.Statuses(
                [epoch or 0 for epoch in epochs], counts, [n - 1 for n in positions]
            )
        stored = self.epochs(connection, places)
        query = sa.select(tables.item, _count(tables, limit))
        found = dict(rows_in(connection, query, tables.item, items))
        liked = self.find_likes(connection, pairs)
        return store.Statuses(
            [stored.get(scope, 0) for scope in scopes],
            [*map(found.get, items)],
            [index for index, pair in enumerate(pairs) if pair in liked],
        )

    def epochs(self, connection: sa.Connection, shards: Iterable[ShardId]) -> dict[str, int]:
        """Return the epoch of each shard that has been opened, by its scope."""
        query = sa.select(fences.c.scope, fences.c.epoch)
        return dict(rows_in(connection, query, fences.c.scope, [*{*map(scope_of, shards)}]))

    def _all_likers(
        self, connection: sa.Connection, limits: Mapping[Id, int]
    ) -> dict[Id, tuple[Id, ...]]:
        """Return complete lists of likers. An item with more rows than its limit may be omitted."""
        tables = self._tables
        if not limits:
            return {}
        total = sum(limits.values())
        query = tables.likers().add_columns(tables.like_item).limit(total + 1)
        # Inexact matches count towards the LIMIT, so they are dropped only after that check.
        rows = rows_in(connection, query, tables.like_item, list(limits), exact=False)
        if len(rows) <= total:
            likers: dict[Id, list[Id]] = {item: [] for item in limits}
            # The foreign key column may return another Python type than the id column.
            by_text = {str(item): users for item, users in likers.items()}
            for user, item in rows:
                by_text.get(str(item), []).append(user)
            return {item: tuple(users) for item, users in likers.items()}
        # A count column is far too low, and the result is truncated. Read each item separately.
        complete: dict[Id, tuple[Id, ...]] = {}
        if len(limits) > 1:
            for item, limit in limits.items():
                complete |= self._all_likers(connection, {item: limit})
        return complete

    def scan_likers(
        self, connection: sa.Connection, item: Id, limit: int, after: Id | None
    ) -> Collection[Id]:
        user = self._tables.like_user
        query = self._tables.likers().where(
            equals(connection, self._tables.like_item, item),
            user.is_not(None) if after is None else user > after,
        )
        return list(connection.scalars(query.order_by(user).limit(limit)).all())

    def states(
        self, connection: sa.Connection, pairs: Sequence[tuple[Id, Id]]
    ) -> Mapping[tuple[Id, Id], State]:
        """Return the state of each (item, user) pair that has a like row."""
        return states_of(self.find_likes(connection, pairs))

    def find_likes(
        self, connection: sa.Connection, pairs: Sequence[tuple[Id, Id]], *, lock: bool = False
    ) -> set[tuple[Id, Id]]:
        """Return the (item, user) pairs that have a like row."""
        return self.find(connection, pairs, self._tables.is_like, lock=lock)

    def find(
        self,
        connection: sa.Connection,
        pairs: Sequence[tuple[Id, Id]],
        condition: sa.ColumnElement[bool],
        *,
        lock: bool,
    ) -> set[tuple[Id, Id]]:
        """Return the pairs that have a row which meets the condition, by an index lookup each."""
        tables = self._tables
        if pairs and self.postgres is not None:
            return self.postgres.find(connection, pairs, condition, lock)
        if pairs and self.sqlite is not None:
            with contextlib.suppress(NotEncodable):
                return self.sqlite.find(connection, pairs, condition)
        query = sa.select(tables.like_user, tables.like_item).where(condition)
        if lock:
            query = query.with_for_update()
        return {pair for pair, _ in self._by_lists(connection, pairs, query)}

    def rows_of(
        self, connection: sa.Connection, pairs: Sequence[tuple[Id, Id]], query: sa.Select[Any]
    ) -> list[tuple[tuple[Id, Id], Any]]:
        """Run a query of the like table for each pair. Return each row after its pair."""
        batches = self.postgres or self.sqlite
        if pairs and batches is not None:
            with contextlib.suppress(NotEncodable):
                return [
                    (pairs[row[-1]], row[:-1]) for row in batches.rows_of(connection, pairs, query)
                ]
        ids = self._tables.like_user, self._tables.like_item
        return self._by_lists(
            connection, pairs, query.with_only_columns(*ids, *query.selected_columns)
        )

    def _by_lists(
        self, connection: sa.Connection, pairs: Sequence[tuple[Id, Id]], query: Any
    ) -> list[tuple[tuple[Id, Id], Any]]:
        """Do what ``rows_of`` does with IN lists. The query starts with the user and the item."""
        tables = self._tables
        users_of = grouped(pairs)
        rows, scattered = [], []
        for item, users in users_of.items():
            # For `(item, user) IN (...)`, SQLite scans the table.
            if connection.dialect.name == "sqlite" or len(users) > _FEW_USERS:
                of_item = query.where(equals(connection, tables.like_item, item))
                rows += rows_in(connection, of_item, tables.like_user, users)
            else:
                scattered += [(item, user) for user in users]
        rows += rows_in(connection, query, sa.tuple_(tables.like_item, tables.like_user), scattered)
        wanted = {(user, str(item)): (item, user) for item, user in pairs}
        return [(pair, row[2:]) for row in rows if (pair := wanted.get((row[0], str(row[1]))))]

    def likers(
        self,
        connection: sa.Connection,
        item: Id,
        limit: int,
        after: store.Cursor | None,
        among: Sequence[Id],
        kind: str | None = None,
    ) -> store.Listed:
        tables = self._tables
        if after is not None:  # The cursor is caller input, so validate and convert its id.
            after = store.Cursor(self._ids.user_id(self._ids.user_key(after.id)), after.at_us)
        rows = page(connection, tables, tables.like_user, item, kind, limit, after)
        states = self.states(connection, [(item, user) for user in among])
        return store.Listed(rows, [user for user in among if has(states.get((item, user)), kind)])

    def liked_by(
        self,
        connection: sa.Connection,
        user: Id,
        limit: int,
        after: store.Cursor | None,
        among: Sequence[Id],
        kind: str | None = None,
    ) -> store.Listed:
        tables = self._tables
        if after is not None:
            after = store.Cursor(self._ids.item_id(self._ids.item_key(after.id)), after.at_us)
        rows = page(connection, tables, tables.like_item, user, kind, limit, after)
        states = self.states(connection, [(item, user) for item in among])
        return store.Listed(rows, [item for item in among if has(states.get((item, user)), kind)])

    def likers_many(
        self,
        connection: sa.Connection,
        requests: Sequence[store.LikersRequest | store.ReactorsRequest],
    ) -> list[store.Listed]:
        lists = [(request[0], request[1], store.kind_in(request)) for request in requests]
        tables, pages = self._tables, None
        if isinstance(requests, CountedRequests):
            with contextlib.suppress(Refused):  # A row that no list needs may have an invalid time.
                pages = from_all_rows(connection, tables, lists, requests.rows)
        if pages is None:
            pages = first_likers(connection, tables, lists, has_arrays=self.postgres is not None)
        pairs = dict.fromkeys((request[0], user) for request in requests for user in request[2])
        states = self.states(connection, [*pairs]) if pairs else {}
        return [
            store.Listed(rows, [user for user in request[2] if has(states.get((item, user)), kind)])
            for rows, request, (item, _, kind) in zip(pages, requests, lists, strict=True)
        ]

    def count_liked_by(
        self, connection: sa.Connection, user: Id, without: Sequence[Id], kind: str | None = None
    ) -> int:
        tables = self._tables
        of_user = equals(connection, tables.like_user, user)
        if kind is not None and (kinds := tables.kinds) is not None:
            of_user &= kinds.listing(sa.literal(kinds.value(kind), kinds.column.type))
        query = (
            sa.select(sa.func.count(tables.like_item.distinct()))
            .join_from(tables.likes, tables.items, tables.of_item)
            .where(of_user, tables.is_like)
        )
        if without:
            query = query.where(tables.item.not_in(without))
        return connection.scalar(query) or 0

    def existing(self, connection: sa.Connection, items: Sequence[Id]) -> list[Id]:
        tables = self._tables
        return ids_in(connection, sa.select(tables.item), tables.item, items)

    def page_of_items(self, connection: sa.Connection, limit: int, after: Id | None) -> list[Id]:
        tables = self._tables
        query = sa.select(tables.item).order_by(tables.item).limit(limit)
        if after is not None:
            query = query.where(tables.item > after)
        return list(connection.execute(query).scalars())

    def items_before(
        self, connection: sa.Connection, limit: int, before: Id | None, after: Id | None
    ) -> list[Id]:
        item = self._tables.item
        query = sa.select(item).where(item.is_not(None) if before is None else item < before)
        if after is not None:
            query = query.where(item > after)
        return list(connection.scalars(query.order_by(item.desc()).limit(limit)))

    def count_items(self, connection: sa.Connection, limit: int) -> int:
        first = sa.select(self._tables.item).limit(limit).subquery()
        return connection.scalar(sa.select(sa.func.count()).select_from(first)) or 0

    def sample(self, connection: sa.Connection, count: int) -> list[Id]:
        query = sa.select(self._tables.item).order_by(sa.func.random()).limit(count)
        return list(connection.execute(query).scalars())

    def committed_versions(
        self, connection: sa.Connection, scope: str, items: Iterable[Id]
    ) -> dict[Id, tuple[int, int]]:
        """Return the committed version of each item that has one."""
        keys = [self._ids.item_key(item) for item in items]
        rows = connection.execute(
            sa.select(versions.c.item, versions.c.epoch, versions.c.seq).where(
                versions.c.scope == scope, versions.c.item.in_(keys)
            )
        )
        return {self._ids.item_id(item): (epoch, seq) for item, epoch, seq in rows}


# -- The snapshots of many items and users, in one statement on PostgreSQL.
#
# A single statement sees a single snapshot, so it needs no transaction around it.


class PostgresSnapshots:
    """Implements ``snapshot_many`` of a like store on a plain connection."""

    def __init__(self, tables: LikeTables) -> None:
        self._with_likers = postgres.Precompiled(_query(tables, with_likers=True))
        self._users_only = postgres.Precompiled(_query(tables, with_likers=False))
        self._uuid_users = tables.user_ids.kind is UUID

    def read(
        self, connection: sa.Connection, requests: Sequence[store.SnapshotRequest]
    ) -> list[store.Snapshot]:
        """Return a snapshot per request, in order."""
        limits: dict[Id, int] = {}
        for _, item, _, full_max in requests:
            limits[item] = max(full_max, limits.get(item, 0))
        pairs = [(item, user) for _, item, user, _ in requests if user is not None]
        scopes = [scope_of(request.place) for request in requests]
        statement = self._with_likers if any(limits.values()) else self._users_only
        (document,) = statement.one(
            connection,
            {
                "shards_scope": postgres.array_literal([*set(scopes)]),
                "wanted_id": postgres.array_literal([*limits]),
                "wanted_full_max": postgres.array_literal([*limits.values()]),
                "given_p_item": postgres.array_literal([item for item, _ in pairs]),
                "given_p_user": postgres.array_literal([user for _, user in pairs]),
            },
        )
        epochs, rows, indexes = msgspec.json.decode(document)
        items, liked = [*limits], {pairs[index] for index in indexes}
        found = {items[n - 1]: (count, self._likers(likers)) for n, count, likers in rows or ()}
        snapshots = []
        for scope, (_, item, user, full_max) in zip(scopes, requests, strict=True):
            count, likers = found.get(item, (None, None))
            if likers is not None and max(count or 0, len(likers)) > full_max:
                likers = None
            has_row = count is not None and (item, user) in liked
            snapshots.append(store.Snapshot((epochs or {}).get(scope, 0), count, likers, has_row))
        return snapshots

    def _likers(self, values: list[Any] | None) -> tuple[Id, ...] | None:
        if values is None:
            return None
        return tuple([value and UUID(value) for value in values] if self._uuid_users else values)


def _query(tables: LikeTables, *, with_likers: bool) -> Any:
    """Build the query. It returns JSON text, because drivers differ in how they parse arrays."""
    id_type = array_element_type(tables.item)
    wanted = postgres.unnested("wanted", {"id": id_type, "full_max": sa.Integer()}, numbered=True)
    rows = (
        tables.likers()
        .where(tables.like_item == wanted.c.id)
        .order_by(tables.like_user)  # A bare LIMIT would tempt the planner to scan the table.
        # With a constant limit, the planner knows that the subquery is cheap.
        .limit(wanted.c.full_max + 1 if with_likers else 1)
        .correlate(wanted)
    )
    count = tables.count_or_zero
    likers: Any = sa.func.array(rows.scalar_subquery())
    if tables.count is not None:  # Otherwise this test would count the rows a second time.
        likers = sa.case((count <= wanted.c.full_max, likers), else_=sa.null())
    items = sa.select(
        sa.func.json_agg(sa.func.json_build_array(wanted.c.n, count, likers))
    ).select_from(wanted.join(tables.items, tables.item == wanted.c.id))
    shards = postgres.unnested("shards", {"scope": sa.Text()})
    epochs = sa.select(sa.func.json_object_agg(fences.c.scope, fences.c.epoch)).where(
        fences.c.scope == shards.c.scope
    )
    liked = postgres.for_pairs(tables, sa.select().where(tables.is_like))
    indexes = sa.func.array(liked.scalar_subquery())
    document = sa.func.json_build_array(epochs.scalar_subquery(), items.scalar_subquery(), indexes)
    return sa.select(sa.cast(document, sa.Text()))


# -- The counts and single rows that answer cache misses.


def _count(tables: LikeTables, limit: Any) -> Any:
    """Return an item's count. Up to ``limit``, that is its number of rows."""
    stored = tables.count_or_zero
    if limit is None or tables.count is None:
        return stored
    rows = tables.number_of_likes
    exact = sa.select(sa.case((rows <= limit, rows), else_=stored)).select_from(tables.likes)
    counted = exact.where(tables.of_item, tables.is_like).correlate(tables.items)
    return sa.case((stored <= limit, counted.scalar_subquery()), else_=stored)


def _status_query(tables: LikeTables, *, exact: bool) -> Any:
    item_type, user_type = array_element_type(tables.item), array_element_type(tables.like_user)
    pairs = postgres.unnested("pairs", {"item": item_type, "member": user_type}, numbered=True)
    limit = sa.cast(sa.bindparam("exact_up_to", None), sa.BigInteger) if exact else None
    row: Any = sa.select(sa.literal_column("true")).where(
        tables.like_item == pairs.c.item, tables.like_user == pairs.c.member, tables.is_like
    )
    liked = sa.select(pairs.c.n).where(row.limit(sa.literal_column("1")).scalar_subquery())
    return select_statuses(tables, _count(tables, limit), liked)


def select_statuses(tables: LikeTables, count: Any, rows: Any) -> Any:
    """Build PostgreSQL's query for each shard's epoch, each item's ``count``, and ``rows``.

    Scalar subqueries make an index lookup per element and cannot become scans. The result is JSON
    text, because drivers differ in how they parse arrays.
    """
    shards = postgres.unnested("shards", {"scope": sa.Text()}, numbered=True)
    wanted = postgres.unnested("wanted", {"id": array_element_type(tables.item)}, numbered=True)
    epoch = sa.select(fences.c.epoch).where(fences.c.scope == shards.c.scope)
    counted = sa.select(count).where(tables.item == wanted.c.id).correlate(wanted)
    epochs = sa.select(epoch.scalar_subquery()).select_from(shards).order_by(shards.c.n)
    counts = sa.select(counted.scalar_subquery()).select_from(wanted).order_by(wanted.c.n)
    arrays = [sa.func.array(values.scalar_subquery()) for values in (epochs, counts, rows)]
    return sa.select(sa.cast(sa.func.json_build_array(*arrays), sa.Text()))
