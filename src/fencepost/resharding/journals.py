"""The steps of resharding that differ between likes and write-behind."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any

from fencepost._core import commands, keys
from fencepost._core.port import Port
from fencepost.cache.engine import base as cache_base
from fencepost.cache.protocol.behind import JournalShard, NoGate
from fencepost.cache.protocol.clear import clear
from fencepost.errors import Refused
from fencepost.journal.protocol import sql_engine_of
from fencepost.likes.protocol.lifecycle import invalidate_all
from fencepost.likes.protocol.shard import Shard, Shards


@dataclass(frozen=True)
class LikeJournal:
    """The journal of a like cache, whose ``first`` shard supplies the names and the store."""

    first: Shard
    namespace: str

    def keys(self, number: int) -> keys.LikeShard:
        return keys.like_shard(self.namespace, self.first.name, number)

    async def stored_count(self, io: Port) -> int | None:
        engine = _engine(self.first.store)
        from fencepost.resharding import sql

        return await sql.stored_count(io, engine, self.first.shard_id)

    async def switch(self, io: Port, span: range, count: int, epoch: int) -> None:
        """Store the new count and drop the cached items, while the shards in ``span`` are sealed."""
        from fencepost.likes.sql.schema.epochs import scope_of
        from fencepost.resharding import sql

        shard_id = self.first.shard_id
        scopes = [scope_of(replace(shard_id, shard=number)) for number in span]
        await sql.switch(io, _engine(self.first.store), shard_id, scopes, count, epoch)
        await invalidate_all(io, Shards(replace(self.first, keys=self.keys(n)) for n in span))


@dataclass(frozen=True)
class WriteJournal:
    """The journal of a write-behind cache, whose ``first`` shard supplies the names and the gate."""

    first: JournalShard

    def keys(self, number: int) -> keys.CacheShard:
        return keys.cache_shard(self.first.ctx.prefix, number)

    async def stored_count(self, io: Port) -> int | None:
        if isinstance(self.first.store, NoGate):
            return int(await io.run(commands.get(keys.cache_shards(self.first.ctx.prefix))) or 0)
        engine = _engine(self.first.store)
        from fencepost.resharding import sql

        return await sql.stored_count(io, engine, self.first.shard_id)

    async def switch(self, io: Port, span: range, count: int, epoch: int) -> None:
        """Store the new count and drop the cached values, while the shards in ``span`` are sealed."""
        first, shard_id = self.first, self.first.shard_id
        if not isinstance(first.store, NoGate):
            from fencepost.resharding import sql

            scopes = [replace(first, shard_id=replace(shard_id, shard=n)).scope for n in span]
            await sql.switch(io, _engine(first.store), shard_id, scopes, count, epoch)
        await io.run(commands.read("SET", keys.cache_shards(first.ctx.prefix), count))
        # Until its next check, a process with the old count can still cache values under old keys.
        await io.sleep(cache_base.SHARD_CHECK_INTERVAL * 1.1)
        await clear(io, first.ctx)
        for number in span:
            await self._move_dead_letters(io, self.keys(number).dead_letters, count)

    async def _move_dead_letters(self, io: Port, source: str, count: int) -> None:
        cursor = b"0"
        while True:
            cursor, flat = await io.run(commands.read("HSCAN", source, cursor, "COUNT", 100))
            for key, letter in zip(flat[::2], flat[1::2], strict=True):
                target = self.keys(keys.shard_number(key.decode(), count)).dead_letters
                if target != source:  # Copy first, so that an interruption loses nothing.
                    await io.run(commands.raw("HSET", target, key, letter))
                    await io.run(commands.raw("HDEL", source, key))
            if int(cursor) == 0:
                return


Journal = LikeJournal | WriteJournal


def _engine(store: object) -> Any:
    engine = sql_engine_of(store)
    if not hasattr(engine, "dialect"):
        raise Refused(
            f"resharding needs a SQL store or gate, got {type(store).__name__}; instead, stop "
            "all writers, drain this cache, and then create one under a new name. Nothing was changed"
        )
    return engine
