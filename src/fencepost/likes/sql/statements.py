"""The transactions of a like cache over a plain connection."""

from __future__ import annotations

import contextlib
import datetime
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

from sqlalchemy import (
    Column,
    Connection,
    DateTime,
    Dialect,
    Table,
    and_,
    bindparam,
    delete,
    func,
    insert,
    select,
    tuple_,
    update,
)
from sqlalchemy.exc import ProgrammingError

from fencepost.errors import Refused
from fencepost.journal.protocol import ShardId
from fencepost.likes.sql import poison as sql_poison
from fencepost.likes.sql.ids import IdColumn
from fencepost.likes.sql.lists import page
from fencepost.likes.sql.postgres import Unnested, versions
from fencepost.likes.sql.postgres_single import AtOnce, Claim
from fencepost.likes.sql.sqlite import MIN_VERSION, NotEncodable, SqliteBatches
from fencepost.likes.sql.tables import columns_of
from fencepost.likes.store import (
    Change,
    Committed,
    Cursor,
    Id,
    Inspected,
    ItemBatch,
    Listed,
    Poisoned,
    Snapshot,
    SnapshotRequest,
)
from fencepost.sql import dialects
from fencepost.sql import fence as fencing

_PAIRS_AT_ONCE: Final = 400  # two parameters a pair; SQLite once allowed 999
_FEW_USERS: Final = 20


class Statements:
    """The transactions over a plain connection, and how ids become text: the same for both engines."""

    def __init__(
        self,
        dialect: Dialect,
        *,
        item: Any,
        count: Any,
        likes: Any,
        like_item: Any = "activity_id",
        like_user: Any = "user_id",
        liked_at: Any = "liked_at",
    ) -> None:
        dialects.known(dialect)
        columns = columns_of(
            item, count, likes, like_item=like_item, like_user=like_user, liked_at=liked_at
        )
        self._item, self._count, self._like_item, self._like_user, self._liked_at = columns
        self._items: Table = self._item.table
        self._likes: Table = self._like_item.table
        self._counted = func.coalesce(self._count, 0)  # one that was never set: the item does exist
        self._item_ids = IdColumn(self._item, dialect, "an item")
        self._user_ids = IdColumn(self._like_user, dialect, "a user")
        self._unnested = Unnested(*columns)
        # A statement for all rows can't hold what Python makes for each: other columns' values.
        made = [one.default for one in self._likes.c if one not in set(columns)]
        made += [one.onupdate for one in self._items.c if one is not self._count]
        self._row_by_row = dialect.name != "postgresql" or any(map(_by_python, made))
        self._at_once = None if self._row_by_row else AtOnce(*columns)
        has_json = getattr(dialect.dbapi, "sqlite_version_info", ()) >= MIN_VERSION
        self._sqlite = SqliteBatches(*columns) if has_json else None
        self._python_defaults = any(map(_by_python, made))

    # -- ids

    def item_key(self, item: Any) -> str:
        return self._item_ids.key(item)

    def user_key(self, user: Any) -> str:
        return self._user_ids.key(user)

    def item_id(self, key: str) -> Id:
        return self._item_ids.id(key)

    def user_id(self, key: str) -> Id:
        return self._user_ids.id(key)

    # -- transactions

    def _epoch(self, connection: Connection, place: ShardId) -> int:
        fencing.agree_on_shards(connection, place.scope, place.shards)
        return fencing.epoch_of(connection, _scope(place)) or 0

    def _known_epoch(self, connection: Connection, place: ShardId) -> int | None:
        """The same where nothing is to be written: SQLite lets one write, who may be our own caller."""
        if fencing.shards_of(connection, place.scope) != place.shards:
            return None
        return fencing.epoch_of(connection, _scope(place))

    def _raise_epoch(self, connection: Connection, place: ShardId, seen: int, epoch: int) -> bool:
        if not fencing.raise_epoch(connection, _scope(place), seen, epoch):
            return False
        self._rehearse(connection)
        return True

    def _rehearse(self, connection: Connection) -> None:
        """Flush nothing, so that PostgreSQL objects to these tables before a like waits for them."""
        try:
            if self._at_once is not None:
                self._at_once.commit(connection, Claim("", 0, 0), [], [], {})
            elif connection.dialect.name == "postgresql":
                self._unnested.apply(connection, {}, {})
        except ProgrammingError as error:
            raise Refused(
                f"likes can't be brought into these tables, nothing was changed: {error.orig}"
            ) from error

    def _snapshot(
        self, connection: Connection, place: ShardId, item: Id, user: Id | None, full_max: int
    ) -> Snapshot:
        epoch = fencing.epoch_of(connection, _scope(place)) or 0
        count = connection.execute(select(self._counted).where(self._item == item)).scalar()
        if count is None:
            return Snapshot(epoch, None, None, False)
        of_item = self._like_item == item
        if count <= full_max:
            rows = (
                connection.execute(select(self._like_user).where(of_item).limit(full_max + 1))
                .scalars()
                .all()
            )
            if len(rows) <= full_max:
                return Snapshot(epoch, count, tuple(rows), user in rows)
        liked = user is not None and (
            connection.execute(
                select(self._like_user).where(of_item, self._like_user == user)
            ).first()
            is not None
        )
        return Snapshot(epoch, count, None, liked)

    def _snapshot_many(
        self, connection: Connection, requests: Sequence[SnapshotRequest]
    ) -> list[Snapshot]:
        """Read epochs, counts, likers and single rows for all requests, one statement for each."""
        fences = fencing.fences.c
        scopes = list({_scope(request.place) for request in requests})
        epochs = dict(_rows(connection, select(fences.scope, fences.epoch), fences.scope, scopes))
        items = list({request.item for request in requests})
        counts = dict(_rows(connection, select(self._item, self._counted), self._item, items))
        limits = {
            item: full_max
            for _, item, _, full_max in sorted(requests, key=lambda request: request.full_max)
            if item in counts and counts[item] <= full_max
        }
        likers = self._all_likers(connection, limits)
        pairs = {(item, user) for _, item, user, _ in requests if user is not None}
        liked = self._find_likes(connection, list(pairs))
        snapshots = []
        for place, item, user, full_max in requests:
            complete = item in likers and max(counts[item], len(likers[item])) <= full_max
            snapshots.append(
                Snapshot(
                    epochs.get(_scope(place), 0),
                    counts.get(item),
                    likers[item] if complete else None,
                    item in counts and (item, user) in liked,
                )
            )
        return snapshots

    def _all_likers(
        self, connection: Connection, limits: Mapping[Id, int]
    ) -> dict[Id, tuple[Id, ...]]:
        """Return complete lists of likers. An item with more rows than its limit may be omitted."""
        if not limits:
            return {}
        total = sum(limits.values())
        query = select(self._like_item, self._like_user).limit(total + 1)
        rows = _rows(connection, query, self._like_item, list(limits))
        if len(rows) <= total:
            likers: dict[Id, list[Id]] = {item: [] for item in limits}
            # The foreign key column may return another Python type than the id column.
            by_text = {str(item): users for item, users in likers.items()}
            for item, user in rows:
                by_text[str(item)].append(user)
            return {item: tuple(users) for item, users in likers.items()}
        # A count column is far too low, and the result is truncated. Read each item separately.
        complete: dict[Id, tuple[Id, ...]] = {}
        if len(limits) > 1:
            for item, limit in limits.items():
                complete |= self._all_likers(connection, {item: limit})
        return complete

    def _find_likes(
        self, connection: Connection, pairs: Sequence[tuple[Id, Id]], *, lock: bool = False
    ) -> set[tuple[Id, Id]]:
        """Return the (item, user) pairs that have a row, with an index lookup for each."""
        if pairs and self._sqlite is not None:
            with contextlib.suppress(NotEncodable):
                return self._sqlite.find(connection, pairs)
        users_of: dict[Id, list[Id]] = {}
        for item, user in pairs:
            users_of.setdefault(item, []).append(user)
        query = select(self._like_item, self._like_user)
        if lock:
            query = query.with_for_update()
        rows, scattered = [], []
        for item, users in users_of.items():
            # For `(item, user) IN (...)`, SQLite scans the table and PostgreSQL plans each pair.
            if connection.dialect.name == "sqlite" or len(users) > _FEW_USERS:
                rows += _rows(
                    connection, query.where(self._like_item == item), self._like_user, users
                )
            else:
                scattered += [(item, user) for user in users]
        rows += _rows(connection, query, tuple_(self._like_item, self._like_user), scattered)
        found = {(str(item), user) for item, user in rows}
        return {(item, user) for item, user in pairs if (str(item), user) in found}

    def _committed_fence(self, connection: Connection, place: ShardId) -> int:
        fences = fencing.fences.c
        return connection.scalar(select(fences.fence).where(fences.scope == _scope(place))) or 0

    def _likers(
        self,
        connection: Connection,
        item: Id,
        limit: int,
        after: Cursor | None,
        among: Sequence[Id],
    ) -> Listed:
        if after is not None:  # it came from a caller, and as text
            after = Cursor(self.user_id(self.user_key(after.id)), after.at_us)
        who, of_item = self._like_user, self._like_item == item
        rows = page(connection, who, self._liked_at, of_item, limit, after)
        return Listed(rows, _among(connection, select(who).where(of_item), who, among))

    def _liked_by(
        self,
        connection: Connection,
        user: Id,
        limit: int,
        after: Cursor | None,
        among: Sequence[Id],
    ) -> Listed:
        if after is not None:
            after = Cursor(self.item_id(self.item_key(after.id)), after.at_us)
        what, of_user = self._like_item, self._like_user == user
        rows = page(connection, what, self._liked_at, of_user, limit, after)
        return Listed(rows, _among(connection, select(what).where(of_user), what, among))

    def _existing(self, connection: Connection, items: Sequence[Id]) -> list[Id]:
        return _among(connection, select(self._item), self._item, items)

    def _page_of_items(self, connection: Connection, limit: int, after: Id | None) -> list[Id]:
        query = select(self._item).order_by(self._item).limit(limit)
        if after is not None:
            query = query.where(self._item > after)
        return list(connection.execute(query).scalars())

    def _sample(self, connection: Connection, count: int) -> list[Id]:
        return list(
            connection.execute(select(self._item).order_by(func.random()).limit(count)).scalars()
        )

    def _inspect(
        self,
        connection: Connection,
        place: ShardId,
        epoch: int,
        fence: int | None,
        item: Id,
        users: Sequence[Id],
        repair: bool,
    ) -> Inspected:
        return self._inspect_many(connection, place, epoch, fence, {item: users}, repair)[0]

    def _inspect_many(
        self,
        connection: Connection,
        place: ShardId,
        epoch: int,
        fence: int | None,
        users: Mapping[Id, Sequence[Id]],
        repair: bool,
    ) -> list[Inspected]:
        scope = _scope(place)
        if fence is not None and (refused := fencing.advance(connection, scope, epoch, fence)):
            return [Inspected(refused)] * len(users)
        locked = select(self._item, self._counted).order_by(self._item).with_for_update()
        counts = dict(_rows(connection, locked, self._item, sorted(users)))
        grouped = select(self._like_item, func.count()).group_by(self._like_item)
        totals = _rows(connection, grouped, self._like_item, list(counts))
        row_counts = {str(item): total for item, total in totals}
        liked = self._find_likes(
            connection, [(item, user) for item in counts for user in users[item]]
        )
        committed = self._versions(connection, scope, counts)
        results = {
            item: Inspected(
                count=count,
                rows=row_counts.get(str(item), 0),
                liked=tuple(user for user in users[item] if (item, user) in liked),
                version=committed.get(item, (0, 0)),
            )
            for item, count in counts.items()
        }
        wrong = [
            {"p_item": item, "p_count": result.rows}
            for item, result in results.items()
            if result.rows != result.count
        ]
        if repair and wrong:
            of_item = update(self._items).where(self._item == bindparam("p_item"))
            connection.execute(of_item.values({self._count: bindparam("p_count")}), wrong)
        return [results.get(item, Inspected()) for item in users]

    def _remove_item(self, connection: Connection, place: ShardId, item: Id) -> int:
        # The item's row first, as every flush does: two that wait for each other would be a deadlock.
        connection.execute(select(self._item).where(self._item == item).with_for_update())
        gone = connection.execute(delete(self._likes).where(self._like_item == item)).rowcount
        connection.execute(delete(self._items).where(self._item == item))
        return gone

    def _commit(
        self,
        connection: Connection,
        place: ShardId,
        epoch: int,
        fence: int,
        batches: Sequence[ItemBatch],
        apart: bool = False,
    ) -> Committed:
        """Commit a batch; ``apart`` finds the rows that the database refuses, and sets them aside."""
        scope = _scope(place)
        # First of all: it decides whether we may, and it makes every other flusher of the shard wait.
        if refused := fencing.advance(connection, scope, epoch, fence):
            return Committed(refused=refused)
        # All lock in one order, so that two of us never deadlock; and before the likes are read, so
        # that each delta is exact.
        batches = sorted(batches, key=lambda batch: batch.item)
        gone_past = self._lock(connection, scope, [batch.item for batch in batches])
        orphans = tuple(batch.item for batch in batches if batch.item not in gone_past)
        batches = [batch for batch in batches if batch.item in gone_past]
        fresh = {
            batch.item: [one for one in batch.changes if one.version > gone_past[batch.item]]
            for batch in batches
        }
        skipped = sum(len(batch.changes) - len(fresh[batch.item]) for batch in batches)
        poison: tuple[Poisoned, ...] = ()
        if apart:
            changed, poison = sql_poison.apply_apart(connection, self._apply, fresh)
            poison = sql_poison.set_aside(connection, self, place.scope, poison)
            stay = {one.item for one in poison if not one.kept}
            batches = [batch for batch in batches if batch.item not in stay]
            self._remember(connection, self._newest(scope, batches, gone_past))
        else:
            changed = self._apply(connection, fresh, self._newest(scope, batches, gone_past))
        if skipped:
            poison += sql_poison.met_before(connection, self, place.scope, batches, poison)
        return Committed("", changed, skipped, orphans, poison)

    def _commit_at_once(
        self,
        connection: Connection,
        statement: AtOnce,
        place: ShardId,
        epoch: int,
        fence: int,
        batches: Sequence[ItemBatch],
    ) -> Committed | None:
        """The same in one statement, where nobody comes between; else None."""
        batches = sorted(batches, key=lambda batch: batch.item)
        done = statement.commit(
            connection,
            Claim(_scope(place), epoch, fence),
            batches,
            [self.item_key(batch.item) for batch in batches],
            self._times({batch.item: batch.changes for batch in batches})
            if self._liked_at is not None
            else {},
        )
        if done is None or not done.skipped:
            return done
        return replace(done, poison=sql_poison.met_before(connection, self, place.scope, batches))

    def _lock(
        self, connection: Connection, scope: str, items: Sequence[Id]
    ) -> dict[Id, tuple[int, int]]:
        """Lock the rows of items, in order; the last whole commit of each that exists."""
        if connection.dialect.name == "postgresql":
            return self._unnested.lock(connection, scope, items, [*map(self.item_key, items)])
        if self._sqlite is not None:
            with contextlib.suppress(NotEncodable):
                keys = [*map(self.item_key, items)]
                return self._sqlite.read_versions(connection, scope, items, keys)
        locked = select(self._item).where(self._item.in_(items)).order_by(self._item)
        there = connection.execute(locked).scalars().all()
        found = self._versions(connection, scope, there)
        return {item: found.get(item, (0, 0)) for item in there}

    def _versions(
        self, connection: Connection, scope: str, items: Iterable[Id]
    ) -> dict[Id, tuple[int, int]]:
        keys = [self.item_key(item) for item in items]
        rows = connection.execute(
            select(versions.c.item, versions.c.epoch, versions.c.seq).where(
                versions.c.scope == scope, versions.c.item.in_(keys)
            )
        )
        return {self.item_id(item): (epoch, seq) for item, epoch, seq in rows}

    def _apply(
        self,
        connection: Connection,
        fresh: dict[Id, list[Change]],
        newest: Sequence[Mapping[str, Any]] = (),
    ) -> int:
        """Insert and delete rows, move each count by the rows really changed, and note what is new.

        Returns:
            How many rows changed.
        """
        if not any(fresh.values()):
            return 0
        if not self._row_by_row:
            return self._unnested.apply(connection, fresh, self._times(fresh), newest)
        if self._sqlite is not None and not self._python_defaults:
            with contextlib.suppress(NotEncodable):
                return self._sqlite.apply(connection, fresh, self._times(fresh), newest)
        changed = self._apply_by_looking(connection, fresh)
        self._remember(connection, newest)
        return changed

    def _apply_by_looking(self, connection: Connection, fresh: dict[Id, list[Change]]) -> int:
        """Right where the transaction has the write lock, as on SQLite: nobody comes between.

        On PostgreSQL a row that is there is locked, and one that somebody else inserts meanwhile is
        refused to us: then the batch is applied apart, and looks again.
        """
        times = self._times(fresh)
        pairs = [(item, one.user) for item, changes in fresh.items() for one in changes]
        there = self._find_likes(connection, pairs, lock=True)
        added, removed, moved = [], [], []
        for item, changes in fresh.items():
            delta = 0
            for one in changes:
                if one.liked == ((item, one.user) in there):
                    continue
                delta += 1 if one.liked else -1
                if one.liked:
                    row: dict[str, Any] = {self._like_item.key: item, self._like_user.key: one.user}
                    if self._liked_at is not None:
                        row[self._liked_at.key] = times[one.version]
                    added.append(row)
                else:
                    removed.append({"p_item": item, "p_user": one.user})
            if delta:
                moved.append({"p_item": item, "p_delta": delta})
        if added:
            connection.execute(insert(self._likes), added)
        if removed:
            which = and_(
                self._like_item == bindparam("p_item"), self._like_user == bindparam("p_user")
            )
            connection.execute(delete(self._likes).where(which), removed)
        if moved:
            count = {self._count: self._counted + bindparam("p_delta")}
            connection.execute(
                update(self._items).where(self._item == bindparam("p_item")).values(count), moved
            )
        return len(added) + len(removed)

    def _times(
        self, fresh: Mapping[Id, Sequence[Change]]
    ) -> dict[tuple[int, int], datetime.datetime]:
        """The time of each change of a batch: that of the flush, a microsecond apart in their own order."""
        now = datetime.datetime.now(datetime.UTC)
        kind = None if self._liked_at is None else self._liked_at.type
        if isinstance(kind, DateTime) and not kind.timezone:
            now = now.replace(tzinfo=None)  # PostgreSQL would turn it into the session's time
        flushed = sorted(one.version for changes in fresh.values() for one in changes)
        return {version: now + place * _MICROSECOND for place, version in enumerate(flushed)}

    def _newest(
        self, scope: str, batches: Sequence[ItemBatch], gone_past: Mapping[Id, tuple[int, int]]
    ) -> list[dict[str, Any]]:
        """Each item's newest version as a row, but only where the batch was its whole journal."""
        rows = []
        for batch in batches:
            epoch, seq = max((one.version for one in batch.changes), default=(0, 0))
            if batch.whole and (epoch, seq) > gone_past[batch.item]:
                key = self.item_key(batch.item)
                rows.append({"scope": scope, "item": key, "epoch": epoch, "seq": seq})
        return rows

    def _remember(self, connection: Connection, rows: Sequence[Mapping[str, Any]]) -> None:
        if rows:
            connection.execute(
                fencing.upsert(connection, versions, ["scope", "item"], ["epoch", "seq"]), rows
            )


_MICROSECOND: Final = datetime.timedelta(microseconds=1)


def _among(connection: Connection, query: Any, column: Column[Any], ids: Sequence[Id]) -> list[Id]:
    """Return the ids that a one-column query finds among ``ids``."""
    return [row[0] for row in _rows(connection, query, column, ids)]


def _rows(connection: Connection, query: Any, column: Any, values: Sequence[Any]) -> list[Any]:
    """Return the rows of ``query`` whose ``column`` is in ``values``, with bounded IN lists."""
    rows: list[Any] = []
    for start in range(0, len(values), _PAIRS_AT_ONCE):
        chunk = values[start : start + _PAIRS_AT_ONCE]
        rows += connection.execute(query.where(column.in_(chunk))).all()
    return rows


def _by_python(default: Any) -> bool:
    """Whether SQLAlchemy makes this default of a column before it sends a row."""
    return default is not None and not (default.is_clause_element or default.is_sequence)


def _scope(place: ShardId) -> str:
    return f"{place.scope}:{place.shard:03d}"
