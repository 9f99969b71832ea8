"""Scenarios with lost, corrupt, outdated or deleted state."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

from fencepost.likes.protocol.acks import ItemAck

from fencepost._core import commands
from fencepost._core.port import Port
from fencepost.errors import FencepostError, ServerError
from fencepost.journal.scripts import Opened
from fencepost.likes.protocol import state as protocol
from fencepost.likes.protocol.state import SendChange, Shard, ShardEpoch, send_change
from fencepost.likes.scripts import Dirty, Done, Filled, Gone, SetReply, Token
from fencepost.likes.store import Snapshot
from fencepost.testing import Cell, Move, Scenario, SimPort, View, delete, failover, flush_all, tick
from fencepost.testing.models.likes import ItemRow, ModelLikes
from fencepost.testing.models.loads import read_through
from fencepost.testing.sim.scenario import Check, Observer
from likes.explored.world import IDENTITY, LikesWorld, Protocol

LIKE, UNLIKE = True, False


def ack_of(call: Any) -> ItemAck:
    return ItemAck(*json.loads(call.args[-1])[0])


def with_invariant(
    scenario: Scenario, check: Check, *cells: Cell[Any], **observe: Observer
) -> Scenario:
    """Add an invariant to a scenario."""
    before = scenario.invariant
    assert before is not None
    scenario.invariant = lambda view: before(view) or check(view)
    scenario.cells = [*scenario.cells, *cells]
    scenario.observe = {**scenario.observe, **observe}
    return scenario


def wrong_key_type(**options: Any) -> Scenario:
    """A shard's key has the wrong type until recovery deletes it."""
    w = LikesWorld(**options)

    async def writes(io: SimPort) -> None:
        await io.run(commands.raw("SETNX", w.keys.since, "theirs"))

    async def heal(io: SimPort) -> Any:
        await io.run(commands.raw("DEL", w.keys.since))
        return await w.heal(io)

    scenario = w.scenario(s=w.sets((1, 1, UNLIKE)), t=w.merged((2, LIKE)), x=writes)
    scenario.heal = heal
    scenario.allowed = (FencepostError, ServerError)  # Callers get WRONGTYPE.
    return scenario


def clicks_again(w: LikesWorld, put: SendChange = send_change) -> Callable[[SimPort], Any]:
    """Return a recovery step in which user 1 repeats a click, which reschedules the item."""

    async def heal(io: SimPort) -> Any:
        seen, known = await read_through(io, w.recovery_shard, w.known, "1", "1")
        await protocol.set_like(io, w.recovery_shard, known, "1", "1", seen.liked, put)
        return await w.heal(io)

    return heal


def due_time_lost(**options: Any) -> Scenario:
    """The due list is lost. A repeated click must schedule the item again."""
    w = LikesWorld(**options)
    scenario = w.scenario({"x": delete(w.keys.due)}, s=w.sets((1, 1, UNLIKE), (1, 1, LIKE)))
    scenario.heal = clicks_again(w)
    return scenario


def due_time_lost_for_several(**options: Any) -> Scenario:
    """The due list is lost, and the repeated click goes through set_many."""
    w = LikesWorld(**options)

    async def put(
        io: Port, shard: Shard, known: ShardEpoch, item: str, user_field: str, want: str
    ) -> SetReply:
        (reply,) = await protocol.send_changes(io, shard, known, item, [(user_field, want)])
        return reply

    scenario = w.scenario({"x": delete(w.keys.due)}, s=w.sets((1, 1, UNLIKE), (1, 1, LIKE)))
    scenario.heal = clicks_again(w, put)
    return scenario


def drain_dies(**options: Any) -> Scenario:
    """The header and the due list are lost. The reader that notices may crash before flushing."""
    w, found = LikesWorld(**options), Cell(False)

    def check(view: View) -> str | None:
        stranded = view.value(w.keys.journal("1")) and "1" not in view.value(w.keys.due, {})
        return "a load found a journal and scheduled no flush" if found.state and stranded else None

    def begun(name: str, call: Any, reply: Any) -> None:
        found.state = found.state or isinstance(reply, Dirty)

    def deleted(name: str, call: Any, reply: Any) -> None:
        w.on_loss(name, call, reply)
        found.state = False

    lost = {"x": delete(w.keys.due), "y": delete(w.keys.header("1"))}
    scenario = w.scenario(lost, s=w.sets((1, 1, UNLIKE)), d=w.status(1))
    scenario.heal = clicks_again(w)
    return with_invariant(scenario, check, found, begin=begun, delete=deleted)


def tombstoned(**options: Any) -> Scenario:
    """No load or like succeeds once ``forget_item`` has written its tombstone."""
    w = LikesWorld(**options)
    return _tombstoned(w, {}, d=w.status(1))


def tombstoned_and_reopened(**options: Any) -> Scenario:
    """The epoch record is lost during ``forget_item``. The tombstone must use the new epoch."""
    w = LikesWorld(**options)
    return _tombstoned(w, {"x": delete(w.keys.epoch_record)})


def _tombstoned(
    w: LikesWorld, environment: Mapping[str, Move], **extra_actors: Protocol
) -> Scenario:
    has_tombstone = Cell(False)

    def check(view: View) -> str | None:
        header, epoch = (
            view.value(w.keys.header("1"), {}),
            view.value(w.keys.epoch_record, {}).get("e"),
        )
        valid = "#gone" in header and header["#e"] == epoch
        return None if valid or not has_tombstone.state else f"no valid tombstone: {header}"

    def lost(name: str, call: Any, reply: Any) -> None:
        w.on_loss(name, call, reply)
        has_tombstone.state = False

    def opened(name: str, call: Any, reply: Any) -> None:
        # A new epoch voids it.
        has_tombstone.state = has_tombstone.state and not isinstance(reply, Opened)

    def forgot(name: str, call: Any, reply: Any) -> None:
        has_tombstone.state = has_tombstone.state or isinstance(reply, Gone)

    def begun(name: str, call: Any, reply: Any) -> None:
        if has_tombstone.state and isinstance(reply, Token):
            w.truth.state = w.truth.state._replace(violation="a tombstoned item is being loaded")

    actors = {"s": w.sets((1, 2, LIKE)), "f": w.flush(), "k": w.forget(), **extra_actors}
    scenario = w.scenario(environment, **actors)
    return with_invariant(
        scenario, check, has_tombstone, forget=forgot, begin=begun, delete=lost, open=opened
    )


def deleted_in_sql(**options: Any) -> Scenario:
    """An item is deleted directly in SQL. No like succeeds once a flush has noticed."""
    w, found = LikesWorld(**options), Cell(False)

    def acked(name: str, call: Any, reply: Any) -> None:
        found.state = found.state or ack_of(call).gone == "1"

    def liked(name: str, call: Any, reply: Any) -> None:
        w.on_set(name, call, reply)
        if found.state and isinstance(reply, Done):
            w.truth.state = w.truth.state._replace(
                violation="liked an item that a flush found deleted"
            )

    users = {"s": w.sets((1, 2, LIKE)), "t": w.sets((1, 3, LIKE))}
    return with_invariant(
        w.scenario(f=w.flush(), k=w.delete_item(), **users),
        lambda view: None,
        found,
        ack=acked,
        set=liked,
    )


def created_late(**options: Any) -> Scenario:
    """An item is created during a load that missed it. A loaded item must not be tombstoned."""
    return _created_late(LikesWorld(**{"items": {}, **options}), {})


def created_late_and_lost(**options: Any) -> Scenario:
    """An item is created late and loses its header. Its pending changes must survive."""
    w = LikesWorld(**{"items": {}, **options})
    return _created_late(w, {"x": delete(w.keys.header("1"))})


def _created_late(w: LikesWorld, environment: Mapping[str, Move]) -> Scenario:
    seen = Cell(False)
    w.items = {1: ()}
    w.truth.state = w.truth.state._replace(deleted=True)

    def make() -> None:
        w.store.put_item(1, ItemRow(0, frozenset()))

    def filled(name: str, call: Any, reply: Any) -> None:
        seen.state = seen.state or isinstance(reply, Filled)

    def check(view: View) -> str | None:
        gone, pending = (
            "#gone" in view.value(w.keys.header("1"), {}),
            view.value(w.keys.journal("1")),
        )
        if gone and pending:
            return f"a tombstoned item has pending changes: {pending}"
        return "a loaded item has a tombstone" if gone and seen.state else None

    def lost(name: str, call: Any, reply: Any) -> None:
        seen.state = False

    async def makes(io: SimPort) -> None:
        await io.call(make)

    scenario = w.scenario(environment, d=w.status(1), s=w.sets((1, 2, LIKE)), k=makes)
    return with_invariant(scenario, check, seen, fill=filled, delete=lost)


def sql_change_visible_after_max_age(**options: Any) -> Scenario:
    """A busy item shows direct SQL changes after ``max_age`` at the latest."""
    w = LikesWorld(**{"items": {1: (1, 9)}, "ttl": 60, "max_age": 900, **options})
    header = w.keys.header("1")

    def acked(name: str, call: Any, reply: Any) -> None:
        if isinstance(reply, list) and not reply[0][0]:
            w.truth.state = w.truth.state._replace(outside=False)

    old = ("HSET", header, "#e", 1, "#n", 1, "#born", 1, "u1", 1, "#full", 1)
    setup = [old, ("PEXPIRE", header, 60_000)]
    scenario = w.scenario(setup=setup, s=w.sets((1, 1, UNLIKE), (1, 1, LIKE)), f=w.flush(2))
    scenario.observe = {**scenario.observe, "ack": acked}
    w.truth.state = w.truth.state._replace(outside=True)
    return scenario


def always_busy(**options: Any) -> Scenario:
    """Likes arrive during every flush. The backlog's age must still advance."""
    w, read = LikesWorld(**options), Cell(0)

    def acked(name: str, call: Any, reply: Any) -> None:
        if isinstance(reply, list) and reply[0][0] and ack_of(call).claimed_ms:
            read.state = int(ack_of(call).claimed_ms)

    def check(view: View) -> str | None:
        since = view.value(w.keys.since, {}).get("1")
        late = since is not None and since < read.state
        return f"dirty since {since}, but those changes were flushed" if late else None

    users = w.sets((1, 1, UNLIKE), (1, 1, LIKE), (1, 1, UNLIKE))
    scenario = w.scenario({"t": tick(10)}, s=users, f=w.flush())
    return with_invariant(scenario, check, read, ack=acked)


def more_than_a_batch(**options: Any) -> Scenario:
    """Items that do not fit into a batch stay due."""
    w = LikesWorld(**{"items": {1: (1,), 2: ()}, "batch_changes": 1, **options})
    keys, setup = w.keys, []
    for item, user, version in (("1", "u1", "0:1.1"), ("2", "u2", "1:1.2")):
        setup += [("HSET", keys.journal(item), user, version)]
        setup += [("ZADD", keys.due, 1, item), ("ZADD", keys.since, 1, item)]

    def final(view: View) -> str | None:
        left = [item for item in ("1", "2") if view.value(keys.journal(item))]
        return f"items {left} were due all the time, and are not flushed" if left else None

    scenario = w.scenario(setup=[*setup, ("HSET", keys.epoch_record, "s", 2)], f=w.flush_due(2))
    w.truth.state = w.truth.state._replace(likes=frozenset({(2, 2)}))
    scenario.final = final
    return scenario


def evicted_blindly(**options: Any) -> Scenario:
    """The random fields chosen for eviction include metadata."""
    w = LikesWorld(**options)

    async def evicts(io: SimPort) -> None:
        keys = (w.keys.header("1"), w.keys.journal("1"))
        await io.run(w.shard.scripts.evict(keys, ["#n", "#born", "u1"]))

    return w.scenario(s=w.sets((1, 1, UNLIKE)), e=evicts, f=w.flush())


def another_server(**options: Any) -> Scenario:
    """A proxy hides a failover. The next load or flush must detect it."""
    w = LikesWorld(**options)

    async def heal(io: SimPort) -> bool:
        fields = await io.run(commands.hmget(w.keys.header("1"), "#e", "#n"))
        dirty = await protocol.dirty_items(io, w.shard)
        await w.heal(io)
        return bool(dirty) or fields != ["1", fields[1]] or fields[1] is None

    def healed(view: View) -> str | None:
        noticed = view.server.greeted == view.server.identity
        loaded_or_flushed = view.results["heal"]
        return (
            "a load or a flush missed the failover" if loaded_or_flushed and not noticed else None
        )

    scenario = w.scenario({"x": failover(hidden=True)}, s=w.sets((1, 2, LIKE)), f=w.flush())
    scenario.heal, scenario.healed = heal, healed
    return scenario


class Before:
    """A store whose snapshots were taken at epoch 0."""

    def __init__(self, store: ModelLikes) -> None:
        self._store = store

    def __getattr__(self, name: str) -> Any:
        return getattr(self._store, name)

    def snapshot(self, *args: Any) -> Snapshot:
        return replace(self._store.snapshot(*args), epoch=0)


def overtaken_opener(**options: Any) -> Scenario:
    """A caller tries to open the shard and to load at an epoch that is already over."""
    w = LikesWorld(**options)
    late = replace(w.shard, store=Before(w.store))

    async def opens(io: SimPort) -> bool:
        open_call = w.shard.scripts.open((w.keys.epoch_record,), ("", 0, IDENTITY), IDENTITY)
        await io.run(open_call)
        result, _ = await protocol.set_like(io, late, ShardEpoch("0", IDENTITY), "1", "2", UNLIKE)
        return result.changed

    return w.scenario(o=opens, s=w.sets((1, 2, LIKE)), f=w.flush())


def overtaken_in_sql(**options: Any) -> Scenario:
    """A delayed attempt to raise the epoch races with FLUSHALL and a slow flusher."""
    w = LikesWorld(**options)

    async def opens(io: SimPort) -> None:
        if await io.call(w.store.raise_epoch, w.shard.shard_id, 0, 1):
            await io.run(w.shard.scripts.open((w.keys.epoch_record,), ("", 1, IDENTITY), IDENTITY))

    users = w.sets((1, 2, LIKE), (1, 2, UNLIKE))
    return w.scenario({"x": flush_all()}, o=opens, s=users, f=w.flush())


SCENARIOS = (
    wrong_key_type,
    due_time_lost,
    due_time_lost_for_several,
    drain_dies,
    tombstoned,
    tombstoned_and_reopened,
    deleted_in_sql,
    created_late,
    created_late_and_lost,
    sql_change_visible_after_max_age,
    always_busy,
    more_than_a_batch,
    evicted_blindly,
    another_server,
    overtaken_opener,
    overtaken_in_sql,
)
