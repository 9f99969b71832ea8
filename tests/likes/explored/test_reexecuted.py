"""Re-executes every schedule on real SQLite, to check the explorer's in-memory store.

Both methods must reach the same final states.
"""

from __future__ import annotations

import contextlib
import sqlite3
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import pytest
from sqlalchemy import Engine, create_engine, insert, select
from sqlalchemy.pool import StaticPool

from fencepost._core.keys import like_shard
from fencepost._core.port import run_sync
from fencepost.journal.protocol import ShardEpoch, dirty_items, open_shard
from fencepost.likes import LikeOptions, SqlLikes
from fencepost.likes.protocol import state as protocol
from fencepost.likes.protocol.flush import flush_items
from fencepost.likes.protocol.shard import Shard
from fencepost.likes.scripts import Done, Scripts
from fencepost.likes.store import ShardId
from fencepost.testing import Cell, Scenario, ScratchServer, SimPort, View, explore, reexecute
from likes.explored import cached
from likes.explored.world import EPOCH, SCRIPTS, without
from support.model_likes import ModelLikes
from support.worlds.likes import TABLES, activities, knowing, likes_table, metadata

KEYS = like_shard("t", "n", 0)
SCOPE = "likes:n:000"
UNLIKE, LIKE = False, True


class Database:
    """A resettable in-memory SQLite database with one item that user 1 likes."""

    def __init__(self) -> None:
        # The URL names a file, so that the store runs the same statements as in production.
        self.engine: Engine = create_engine(
            "sqlite:///unused", creator=lambda: sqlite3.connect(":memory:"), poolclass=StaticPool
        )
        metadata.create_all(self.engine)
        self.store = SqlLikes(self.engine, **TABLES)
        self.store.create_tables()
        with self.engine.begin() as connection:
            connection.execute(insert(activities).values(id=1, like_count=1))
            connection.execute(insert(likes_table).values(activity_id=1, user_id="1"))
        self.first = b""

    def keep(self) -> None:
        """Make the current contents the state to reset to."""
        self.first = self._driver.serialize()

    def reset(self) -> None:
        # SQLite 3.40 can crash if a connection that has used json_each() is deserialized into.
        with contextlib.closing(sqlite3.connect(":memory:")) as source:
            source.deserialize(self.first)
            source.backup(self._driver)

    @property
    def _driver(self) -> Any:
        with contextlib.closing(self.engine.raw_connection()) as connection:
            return connection.driver_connection

    def likers(self) -> frozenset[str]:
        with self.engine.connect() as connection:
            rows = frozenset(connection.execute(select(likes_table.c.user_id)).scalars())
            assert connection.execute(select(activities.c.like_count)).scalar_one() == len(rows)
        return rows


class World:
    """One open shard with a cached item, clients and two flushers. It records each final state."""

    def __init__(self, store: Any, known: ShardEpoch, scripts: Scripts = SCRIPTS) -> None:
        self.store, self.known = store, known
        options = LikeOptions(shards=1)
        self.shard = Shard("n", KEYS, ShardId("likes:n", 0, 1), store, options, scripts=scripts)
        self.final_states: set[Any] = set()
        self.acknowledged = Cell(frozenset({"1"}))  # The acknowledged likers.

    def likers(self) -> frozenset[str]:
        return frozenset(map(str, self.store.state.item(1).likers))

    def sets(self, user: str, *wanted: bool) -> Any:
        async def work(io: SimPort) -> tuple[bool, ...]:
            changed, shard = [], knowing(self.shard, self.known)
            for liked in wanted:
                result = await protocol.set_like(io, shard, "1", user, liked)
                changed.append(result.changed)
            return tuple(changed)

        return work

    async def flush(self, io: SimPort) -> int:
        report = await flush_items(io, knowing(self.shard, self.known), ["1"])
        return report.entries

    async def heal(self, io: SimPort) -> None:
        while await dirty_items(io, self.shard):
            await flush_items(io, knowing(self.shard, self.known), ["1"])

    def _on_set(self, name: str, call: Any, replies: Any) -> None:
        if isinstance(replies[0], Done):
            user, liked = {call.args[6][1:]}, call.args[7] == "1"
            self.acknowledged.state = (
                self.acknowledged.state | user if liked else self.acknowledged.state - user
            )

    def scenario(self, **actors: Any) -> Scenario:
        def final(view: View) -> None:
            self.final_states.add((tuple(view.results.items()), self.likers()))

        def healed(view: View) -> str | None:
            acknowledged = self.acknowledged.state
            if self.likers() != acknowledged:
                return f"SQL has {sorted(self.likers())}, the acknowledged likers are {sorted(acknowledged)}"
            count = view.value(KEYS.head("1")).split()[1]
            return None if count == str(len(acknowledged)) else f"the cache counts {count}"

        record = ("e", self.known.epoch, "f", 0, "s", 0, "id", self.known.server, "v", 2)
        return Scenario(
            actors=actors,
            setup=[
                ("HSET", KEYS.epoch_record, *record),
                *cached.commands(KEYS, "1", self.known.epoch, (1,), 1),
            ],
            final=final,
            cells=[self.acknowledged],
            observe={"set": self._on_set},
            heal=self.heal,
            healed=healed,
        )


class Modelled(World):
    """The world for the state graph, with the in-memory store."""

    def __init__(self, scripts: Scripts = SCRIPTS) -> None:
        known = ShardEpoch(str(EPOCH), "a0:b0", "2")
        super().__init__(ModelLikes({1: (1,)}, {SCOPE: EPOCH}), known, scripts)

    def scenario(self, **actors: Any) -> Scenario:
        return replace(super().scenario(**actors), cells=[self.acknowledged, self.store])


class Real(World):
    """The world for re-execution, with the real server's identity."""

    def __init__(self, scratch: ScratchServer, scripts: Scripts = SCRIPTS) -> None:
        self.database = Database()
        super().__init__(self.database.store, ShardEpoch("", ""), scripts)
        scratch.empty()
        known = None
        while known is None:
            known = run_sync(open_shard(scratch.port, self.shard))
        self.known = known
        self.database.keep()

    def likers(self) -> frozenset[str]:
        return self.database.likers()

    def scenario(self, **actors: Any) -> Scenario:
        return replace(super().scenario(**actors), reset=self.database.reset)


def actors_of(world: World, clients: Sequence[tuple[str, tuple[bool, ...]]], flushers: int) -> Any:
    named = {f"c{number}": world.sets(user, *wants) for number, (user, wants) in enumerate(clients)}
    return {**named, **{f"f{number}": world.flush for number in range(flushers)}}


RACES = {
    "a like and two flushers": ([("2", (LIKE,))], 2),
    "two users and a flusher": ([("1", (UNLIKE,)), ("2", (LIKE,))], 1),
    "back and forth under a flusher": ([("1", (UNLIKE, LIKE, UNLIKE))], 1),
}


@pytest.mark.parametrize("race", RACES)
def test_real_sqlite_reaches_the_same_states_as_the_model(
    race: str, scratch: ScratchServer
) -> None:
    clients, flushers = RACES[race]
    real, model = Real(scratch), Modelled()
    whole = reexecute(real.scenario(**actors_of(real, clients, flushers)), server=scratch)
    graph = explore(model.scenario(**actors_of(model, clients, flushers)), server=scratch)
    assert whole.check().complete
    assert graph.check().complete
    assert real.final_states == model.final_states
    assert len(real.final_states) > 1
    real.database.engine.dispose()


@pytest.mark.parametrize("search", [explore, reexecute])
def test_control_ack_without_version_check_fails_on_real_sqlite(
    search: Any, scratch: ScratchServer
) -> None:
    exact = "stored[n] == entries[first + n][2]"
    scripts = without("ack", (exact, "true"))
    world: World = Modelled(scripts) if search is explore else Real(scratch, scripts)
    clients, flushers = RACES["back and forth under a flusher"]
    scenario = world.scenario(**actors_of(world, clients, flushers))
    finding = search(scenario, server=scratch).finding
    assert finding is not None
    assert "the acknowledged likers are" in finding.message
    if isinstance(world, Real):
        world.database.engine.dispose()
