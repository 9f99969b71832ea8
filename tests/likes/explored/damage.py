"""Scenarios with lost, corrupt, outdated or deleted state."""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import replace
from typing import Any

from fencepost._core import commands
from fencepost.errors import FencepostError, ServerError
from fencepost.journal.protocol import ShardEpoch, dirty_items
from fencepost.likes.protocol import state as protocol
from fencepost.likes.protocol.flush import ItemAck, flush_items
from fencepost.likes.scripts import Acknowledged, Dirty, Done
from fencepost.likes.store import Snapshot
from fencepost.testing import (
    Cell,
    Scenario,
    SimPort,
    View,
    delete,
    expiry,
    failover,
    flush_all,
    tick,
)
from fencepost.testing.lab.designs.likes import read_through
from likes.explored import cached
from likes.explored.world import (
    EPOCH,
    FENCE,
    IDENTITY,
    LIKE,
    SCOPE,
    UNLIKE,
    Fenced,
    LikesWorld,
    explored,
    with_invariant,
)
from support.model_likes import ItemRow, ModelLikes, ShardRow
from support.worlds.likes import knowing

OVER = ShardEpoch(str(EPOCH - 1), IDENTITY, "2")


def open_call(w: LikesWorld, epoch: int | str) -> Any:
    """Return the call of a process that found no epoch record."""
    return w.shard.scripts.open((w.keys.epoch_record,), ("", epoch, IDENTITY, "2", ""), IDENTITY)


def ack_of(call: Any) -> ItemAck:
    return ItemAck(*json.loads(call.args[-1])[0])


@explored("warm", deep="cold")
def wrong_key_type(**options: Any) -> Scenario:
    """A shard's key has the wrong type until recovery deletes it."""
    w = LikesWorld(**options)

    async def writes(io: SimPort) -> None:
        await io.run(commands.raw("SETNX", w.keys.since, "theirs"))

    async def heal(io: SimPort) -> Any:
        await io.run(commands.raw("DEL", w.keys.since))
        return await w.heal(io)

    scenario = w.scenario(s=w.sets((1, 1, UNLIKE)), x=writes)
    scenario.heal = heal
    scenario.allowed = (FencepostError, ServerError)  # Callers get WRONGTYPE.
    return scenario


def clicks_again(w: LikesWorld) -> Callable[[SimPort], Any]:
    """Return a recovery step in which user 1 repeats a click, which reschedules the item."""

    async def heal(io: SimPort) -> Any:
        ((liked, _),) = await w.read_page(io, w.recovery_shard, 1)
        await protocol.set_like(io, w.own(w.recovery_shard), "1", "1", liked)
        return await w.heal(io)

    return heal


@explored("warm", deep="cold")
def due_time_lost(**options: Any) -> Scenario:
    """The due list is lost. A repeated click must schedule the item again."""
    w = LikesWorld(**options)
    scenario = w.scenario({"x": delete(w.keys.due)}, s=w.sets((1, 1, UNLIKE), (1, 1, LIKE)))
    scenario.heal = clicks_again(w)
    return scenario


@explored("warm", deep="cold")
def drain_dies(**options: Any) -> Scenario:
    """The head and the due list are lost. The load that notices may crash before flushing."""
    w, found = LikesWorld(**options), Cell(False)

    def check(view: View) -> str | None:
        stranded = view.value(w.keys.journal("1")) and "1" not in view.value(w.keys.due, {})
        return "a load found a journal and scheduled no flush" if found.state and stranded else None

    def begun(name: str, call: Any, reply: Any) -> None:
        found.state = found.state or isinstance(reply, Dirty)

    def deleted(name: str, call: Any, reply: Any) -> None:
        w.on_loss(name, call, reply)
        found.state = False

    lost = {"x": delete(w.keys.due), "y": expiry()}
    scenario = w.scenario(lost, s=w.sets((1, 1, UNLIKE)), d=w.lookup(1))
    scenario.heal = clicks_again(w)
    return with_invariant(scenario, check, found, begin=begun, delete=deleted)


@explored("warm", deep="cold")
def deleted_in_sql(**options: Any) -> Scenario:
    """An item is deleted directly in SQL. No like succeeds once a flush has noticed."""
    w, stage = LikesWorld(**options), Cell("")

    def committed(name: str, call: Any, done: Any) -> None:
        stage.state = "found" if done.orphans else stage.state

    def acked(*_: Any) -> None:
        stage.state = stage.state and "acknowledged"

    def liked(name: str, call: Any, replies: Any) -> None:
        w.on_set(name, call, replies)
        if stage.state == "acknowledged" and isinstance(replies[0], Done):
            w.fail("liked an item that a flush found deleted")

    users = {"s": w.sets((1, 2, LIKE)), "t": w.sets((1, 3, LIKE))}
    scenario = w.scenario(f=w.flush(), k=w.delete_item(), **users)
    return with_invariant(scenario, None, stage, commit=committed, ack=acked, set=liked)


@explored("cold")
def created_late(**options: Any) -> Scenario:
    """An item is created during a load that missed it. Its changes must survive."""
    w = LikesWorld(**{"items": {}, **options})
    w.items = {1: ()}

    def make() -> None:
        w.store.put_item(1, ItemRow(0, frozenset()))

    async def makes(io: SimPort) -> None:
        await io.call(make)

    def check(view: View) -> str | None:
        made_up = w.store.state.item(1) is None and cached.has_count(view, w.keys, "1")
        return "an item is cached before it exists" if made_up else None

    scenario = w.scenario(d=w.lookup(1), b=w.load(), s=w.sets((1, 2, LIKE)), k=makes)
    return with_invariant(scenario, check)


@explored("cold")
def unknown_item(**options: Any) -> Scenario:
    """A like and a load of an item that does not exist leave no keys behind."""
    w = LikesWorld(**{"items": {}, **options})
    w.items = {1: ()}
    scenario = w.scenario(s=w.sets((1, 2, LIKE)), b=w.load())
    scenario.final = lambda view: f"keys remain: {[*view.keys]}" if len(view.keys) > 1 else None
    return scenario


@explored(deep="cold")
def older_head(**options: Any) -> Scenario:
    """A head, its bucket and a user's state are left from an earlier epoch."""
    w = LikesWorld(**options)
    setup = cached.commands(w.keys, "1", w.epoch - 1, (2, 3), 1)
    setup += cached.hash_commands(w.keys.tokens("1"), "u1", f"t={w.epoch - 1}:0")
    changes = w.merged((1, UNLIKE), (2, LIKE))
    return w.scenario(setup=setup, t=changes, e=w.lookup(3), d=w.page(2))


@explored(deep="cold")
def earlier_format(**options: Any) -> Scenario:
    """Two processes open a shard that has an unlike pending in format 1. The unlike is saved."""
    w = LikesWorld(rounds=5, **options)
    w.known = None
    w.store.state = w.store.state._replace(shards=((SCOPE, ShardRow(1, FENCE)),))
    w.truth.state = w.truth.state._replace(likes=frozenset())
    setup = [
        ("HSET", w.keys.epoch_record, "e", 1, "f", FENCE, "s", 1, "id", IDENTITY, "v", 1),
        ("HSET", w.keys.journal("1"), "u1", "0:1.1"),
        *(("ZADD", key, 1, "1") for key in (w.keys.due, w.keys.since)),
    ]

    def final(view: View) -> str | None:
        record = view.value(w.keys.epoch_record)
        converted = record["v"] == "2" and int(record["e"]) >= EPOCH
        return None if converted else f"the shard was not converted: {record}"

    scenario = w.scenario(setup=setup, s=w.sets((1, 2, LIKE)), f=w.flush())
    scenario.final = final
    return scenario


@explored("warm")
def late_acknowledgement(**options: Any) -> Scenario:
    """A flush ends in a later epoch. Its token would make SQL look restored from a backup."""
    w = LikesWorld(**{"model": Fenced, **options})

    def check(view: View) -> str | None:
        record, row = view.value(w.keys.epoch_record, {}), w.store.state.shard(SCOPE)
        ahead = record.get("e") == str(row.epoch) and int(record.get("c", 0)) > row.fence
        return "the record has a token that SQL has not committed" if ahead else None

    actors = {"s": w.sets((1, 1, UNLIKE), (1, 1, LIKE)), "f": w.flush()}
    return with_invariant(w.scenario({"x": delete(w.keys.epoch_record)}, **actors), check)


@explored("large")
def head_keeps_its_deadline(**options: Any) -> Scenario:
    """Only a new count from SQL moves the time at which a busy head expires."""
    w = LikesWorld(**options)

    def check(view: View) -> str | None:
        head = view.value(w.keys.head("1"))
        return None if head.endswith(f" {cached.DEADLINE}") else f"the deadline has moved: {head}"

    actors = {"s": w.sets((1, 2, LIKE)), "b": w.load(), "f": w.flush()}
    return with_invariant(w.scenario({"t": tick(10)}, **actors), check)


@explored("warm")
def always_busy(**options: Any) -> Scenario:
    """Likes arrive during every flush. The backlog's age must still advance."""
    w, read = LikesWorld(**options), Cell(0)

    def acked(name: str, call: Any, reply: Any) -> None:
        if isinstance(reply, Acknowledged) and ack_of(call).claimed_ms:
            read.state = int(ack_of(call).claimed_ms)

    def check(view: View) -> str | None:
        since = view.value(w.keys.since, {}).get("1")
        late = since is not None and since < read.state
        return f"dirty since {since}, but those changes were flushed" if late else None

    users = w.sets((1, 1, UNLIKE), (1, 1, LIKE), (1, 1, UNLIKE))
    scenario = w.scenario({"t": tick(10)}, s=users, f=w.flush())
    return with_invariant(scenario, check, read, ack=acked)


@explored("cold")
def more_than_a_batch(**options: Any) -> Scenario:
    """Items that do not fit into a batch stay due."""
    w = LikesWorld(**{"items": {1: (1,), 2: ()}, "batch_changes": 1, **options})
    keys, setup = w.keys, []
    for item, user, version in (("1", "u1", f"0:{w.epoch}.1"), ("2", "u2", f"1:{w.epoch}.2")):
        setup += [("HSET", keys.journal(item), user, version)]
        setup += [("ZADD", keys.due, 1, item), ("ZADD", keys.since, 1, item)]

    def final(view: View) -> str | None:
        left = [item for item in ("1", "2") if view.value(keys.journal(item))]
        return f"items {left} were due all the time, and are not flushed" if left else None

    scenario = w.scenario(setup=[*setup, ("HSET", keys.epoch_record, "s", 2)], f=w.flush_due(2))
    w.truth.state = w.truth.state._replace(likes=frozenset({(2, 2)}))
    scenario.final = final
    return scenario


@explored(deep="cold")
def another_server(**options: Any) -> Scenario:
    """A proxy hides a failover. The next cold like or flush must detect it."""
    w = LikesWorld(**options)

    async def heal(io: SimPort) -> None:
        if items := await dirty_items(io, w.shard):
            await flush_items(io, w.own(w.recovery_shard), items)
        else:
            await protocol.set_like(io, w.own(w.recovery_shard), "1", "3", LIKE)

    def healed(view: View) -> str | None:
        noticed = view.server.greeted == view.server.identity
        return None if noticed else "a load or a flush missed the failover"

    scenario = w.scenario({"x": failover(hidden=True)}, s=w.sets((1, 2, LIKE)), f=w.flush())
    scenario.heal, scenario.healed = heal, healed
    return scenario


class Before:
    """A store whose snapshots were taken at the previous epoch."""

    def __init__(self, store: ModelLikes) -> None:
        self._store = store

    def __getattr__(self, name: str) -> Any:
        return getattr(self._store, name)

    def snapshot(self, *args: Any) -> Snapshot:
        return replace(self._store.snapshot(*args), epoch=EPOCH - 1)


@explored("warm", deep="cold")
def overtaken_opener(**options: Any) -> Scenario:
    """A caller tries to open the shard and to load at an epoch that is already over."""
    w = LikesWorld(**options)
    late = replace(w.shard, store=Before(w.store))

    async def opens(io: SimPort) -> None:
        await io.run(open_call(w, OVER.epoch))
        await protocol.set_like(io, knowing(late, OVER), "1", "2", UNLIKE)

    return w.scenario(o=opens, s=w.sets((1, 2, LIKE)), f=w.flush())


@explored(deep="warm cold")
def late_opener(**options: Any) -> Scenario:
    """After FLUSHALL, a delayed caller writes an old epoch record while a flush is in flight."""
    w = LikesWorld(**options)

    async def opens(io: SimPort) -> None:
        await io.run(open_call(w, OVER.epoch))
        await protocol.set_like(io, knowing(w.shard, OVER), "1", "1", UNLIKE)

    return w.scenario({"x": flush_all()}, o=opens, s=w.sets((1, 2, LIKE)), f=w.flush())


@explored(deep="warm large")
def late_opener_loads_likers(**options: Any) -> Scenario:
    """The same delayed caller loads all likers."""
    w = LikesWorld(**options)

    async def opens(io: SimPort) -> None:
        await io.run(open_call(w, OVER.epoch))
        await read_through(io, knowing(w.shard, OVER), "1", "1")

    return w.scenario({"x": flush_all()}, o=opens, s=w.sets((1, 2, LIKE)), f=w.flush())


@explored("warm", deep="cold")
def overtaken_in_sql(**options: Any) -> Scenario:
    """A delayed attempt to raise the epoch races with FLUSHALL and a slow flusher."""
    w = LikesWorld(**options)

    async def opens(io: SimPort) -> None:
        if await io.call(w.store.raise_epoch, w.shard.shard_id, 0, EPOCH):
            await io.run(open_call(w, EPOCH))

    users = w.sets((1, 2, LIKE), (1, 2, UNLIKE))
    return w.scenario({"x": flush_all()}, o=opens, s=users, f=w.flush())
