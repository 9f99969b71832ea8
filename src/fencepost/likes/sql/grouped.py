"""Commits the batches of several shards in one transaction.

The steps and their order are those of ``flush.py``: fences, items, and then like rows. This handles
only the usual case. A batch with a missing or locked item, or with a change that is already committed,
is left to a transaction of its own. Its fencing token stays valid, because an equal token passes.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from sqlalchemy import BigInteger, Connection, Text, and_, bindparam, select, update

from fencepost.likes.sql import dead_letters
from fencepost.likes.sql.epochs import scope_of
from fencepost.likes.sql.flush import BatchWriter, Version
from fencepost.likes.sql.ids import array_element_type
from fencepost.likes.sql.lookup import ids_in, rows_in
from fencepost.likes.sql.postgres import array_literal, unnested
from fencepost.likes.sql.row_locks import can_skip_locked
from fencepost.likes.sql.schema import versions
from fencepost.likes.sql.tables import LikeTables
from fencepost.likes.store import Change, CommitRequest, Committed, Id, Ids
from fencepost.sql.fence import fences

_LOCK_FENCES = (
    select(fences.c.scope, fences.c.epoch, fences.c.fence)
    .where(fences.c.scope.in_(bindparam("scopes", expanding=True)))
    .order_by(fences.c.scope)
    .with_for_update()
)
_ADVANCE = (
    update(fences).where(fences.c.scope == bindparam("name")).values(fence=bindparam("token"))
)


class GroupWriter:
    """Implements ``commit_many`` of a like store on a plain connection."""

    def __init__(self, tables: LikeTables, writer: BatchWriter, ids: Ids) -> None:
        self._tables, self._writer, self._ids = tables, writer, ids
        self._postgres = _advance_and_lock(tables) if writer.uses_arrays else None

    def commit(
        self, requests: Sequence[CommitRequest], connection: Connection
    ) -> list[Committed | None]:
        """Return a result per request, or None for a request that was not applied."""
        scopes = [scope_of(request.place) for request in requests]
        rows = connection.execute(_LOCK_FENCES, {"scopes": scopes})
        stored = {scope: (epoch, fence) for scope, epoch, fence in rows}
        results: list[Committed | None] = [None] * len(requests)
        current: dict[str, CommitRequest] = {}
        for index, (scope, request) in enumerate(zip(scopes, requests, strict=True)):
            if refused := outdated(stored.get(scope), request):
                results[index] = Committed(refused)
            else:
                current.setdefault(scope, request)
        committed = self._advance_and_lock(connection, current) if current else {}
        fresh: dict[Id, list[Change]] = {}
        new_versions: list[dict[str, Any]] = []
        applied: list[int] = []
        for index, (scope, request) in enumerate(zip(scopes, requests, strict=True)):
            if current.get(scope) is request and is_new(request, committed):
                fresh |= {batch.item: [*batch.changes] for batch in request.batches}
                new_versions += self._writer.new_versions(scope, request.batches, committed)
                applied.append(index)
        if applied:
            changed = self._writer.apply(connection, fresh, new_versions)
            dead_letters.supersede(connection, self._ids, requests[0].place.scope, fresh)
            for index in applied:  # Only the total is known. Usually each change writes a row.
                share = min(changed, sum(len(batch.changes) for batch in requests[index].batches))
                results[index], changed = Committed(changed=share), changed - share
        return results

    def _advance_and_lock(
        self, connection: Connection, requests: Mapping[str, CommitRequest]
    ) -> dict[Id, Version]:
        """Store the fencing tokens, lock the items that are free, and return their versions."""
        scopes = {b.item: scope for scope, request in requests.items() for b in request.batches}
        items, keys = [*scopes], [*map(self._ids.item_key, scopes)]
        if self._postgres is not None:
            arrays: dict[str, list[Any]] = {
                "claims_name": [*requests],
                "claims_token": [request.fence for request in requests.values()],
                "given_id": items,
                "given_key": keys,
                "given_scope": [*scopes.values()],
            }
            rows = connection.execute(
                self._postgres, {k: array_literal(v) for k, v in arrays.items()}
            )
            return {items[n - 1]: (epoch or 0, seq or 0) for n, epoch, seq in rows}
        tokens = [{"name": scope, "token": request.fence} for scope, request in requests.items()]
        connection.execute(_ADVANCE, tokens)
        item = self._tables.item
        query = (
            select(item)
            .order_by(item)
            .with_for_update(skip_locked=can_skip_locked(connection), key_share=True)
        )
        free = set(ids_in(connection, query, item, sorted(items)))
        of_shards = select(*versions.c["item", "scope", "epoch", "seq"]).where(
            versions.c.scope.in_([*requests])
        )
        found = {
            (key, scope): (epoch, seq)
            for key, scope, epoch, seq in rows_in(connection, of_shards, versions.c.item, keys)
        }
        return {
            item_id: found.get((key, scopes[item_id]), (0, 0))
            for item_id, key in zip(items, keys, strict=True)
            if item_id in free
        }


def outdated(stored: tuple[int, int] | None, request: CommitRequest) -> str:
    """Return "epoch" or "fence" if that value of the request is out of date, and otherwise ""."""
    if stored is None or stored[0] != request.epoch:
        return "epoch"
    return "fence" if stored[1] > request.fence else ""


def is_new(request: CommitRequest, committed: Mapping[Id, Version]) -> bool:
    """Return whether all items were locked, and each change is newer than its item's version."""
    return all(
        batch.item in committed and all(c.version > committed[batch.item] for c in batch.changes)
        for batch in request.batches
    )


def _advance_and_lock(tables: LikeTables) -> Any:
    """Build PostgreSQL's statement for ``GroupWriter._advance_and_lock``."""
    claims = unnested("claims", {"name": Text(), "token": BigInteger()})
    advanced = update(fences).where(fences.c.scope == claims.c.name).values(fence=claims.c.token)
    types = {"id": array_element_type(tables.item), "key": Text(), "scope": Text()}
    given = unnested("given", types, numbered=True)
    version = and_(versions.c.scope == given.c.scope, versions.c.item == given.c.key)
    return (
        select(given.c.n, versions.c.epoch, versions.c.seq)
        .select_from(
            given.join(tables.items, tables.item == given.c.id).outerjoin(versions, version)
        )
        .with_for_update(of=tables.items, key_share=True, skip_locked=True)
        .add_cte(advanced.cte("advanced"))
    )
