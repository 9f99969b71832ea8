"""Races R29 to R32 and R45 to R47: restarts, failovers, clocks and slots. See README.md."""

from __future__ import annotations

import asyncio
import dataclasses
import subprocess
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

from fencepost import AsyncClient, Client, Refused, Unavailable
from fencepost._core.keys import like_shard
from fencepost._core.port import run_sync
from fencepost.journal.protocol import read_due
from fencepost.likes import LikeOptions, SqlLikes
from fencepost.likes.protocol import flush
from fencepost.likes.protocol import state as protocol
from fencepost.likes.protocol.state import LikeStatus
from fencepost.observe import Event, LikesLost, ShardOpened
from likes.races.common_design import CommonDesign
from likes.races.schedules import AnyEpoch, VersionsWithoutEpoch, r31, r32, warmed
from support.require import require
from support.servers.ports import free_port
from support.servers.replicas import Pair
from support.servers.valkey import ServerProcess, find_binary
from support.until import until_sync
from support.worlds.likes import (
    NEVER,
    TABLES,
    Lab,
    LabMaker,
    add_item,
    drifted,
    field,
    lab_maker,
    must_fail,
    open_database,
    rows_of,
    without,
)

if TYPE_CHECKING:
    from collections.abc import Iterator

    from sqlalchemy import Engine

SLOW = LikeOptions(flush_delay=NEVER, shards=1)


@pytest.fixture
def engine(tmp_path: Path) -> Iterator[Engine]:
    engine = open_database(tmp_path / "server.db")
    for item in (1, 2, 3):
        add_item(engine, item, "ann")
    yield engine
    engine.dispose()


@pytest.fixture
def pair() -> Iterator[Pair]:
    require("valkey", find_binary("valkey") is not None)
    with Pair() as pair:
        yield pair


# -- a restart


@pytest.mark.race(number=29)
async def test_restart_without_its_data(engine: Engine) -> None:
    """The first call reloads from SQL, the loss is reported, and committed likes survive."""
    events: list[Event] = []
    with ServerProcess("valkey") as server:
        async with AsyncClient.from_url(server.url, observe=events.append) as client:
            likes = client.likes("activities", store=SqlLikes(engine, **TABLES), options=SLOW)
            await likes.like(1, "bob")
            await likes.unlike(2, "ann")
            assert (await likes.like(3, "bob", durability="committed")).count == 2
            server.restart()
            assert await likes.status(1, "bob") == LikeStatus(False, 1)
            await asyncio.gather(*likes._engine.waits.spawned)
            assert await likes.status(2, "ann") == LikeStatus(True, 1)
            assert await likes.status(3, "bob") == LikeStatus(True, 2)
            assert (await likes.like(1, "bob")).changed  # the second click counts, once
            assert await likes.drain() == 0
    lost = [(event.count, set(event.items)) for event in events if isinstance(event, LikesLost)]
    assert lost == [(2, {"1", "2"})]
    assert likes.stats()["lost"] == 2
    assert drifted(engine) == []
    assert rows_of(engine, 1) == rows_of(engine, 3) == {"ann", "bob"}


@pytest.mark.race(number=29)
def test_control_restart_loses_a_like_silently(namespace: str, tmp_path: Path) -> None:
    with (
        ServerProcess("valkey") as server,
        lab_maker(server.url, namespace, tmp_path) as make,
    ):
        lab = make()
        common = CommonDesign(lab, lab.item("ann")).warm()
        assert lab.do(common.click("bob", True)) is True
        server.restart()
        lab.do(common.consume())  # wrong: the loss goes undetected
        assert lab.do(common.details("bob")) == (False, 1)


# -- a failover


@dataclasses.dataclass
class Lost:
    """The changes that the promoted replica never received."""

    item: int

    def acknowledge(self, lab: Lab, pair: Pair) -> None:
        """Flush bob and cid on the old primary, but not dan. The replica has an older entry for
        cid.
        """
        lab.unlike(self.item, "cid")
        pair.caught_up()
        pair.fall_behind()
        lab.like(self.item, "cid")
        lab.like(self.item, "bob")
        lab.flush_now(self.item)
        lab.like(self.item, "dan")
        assert lab.rows(self.item) == {"ann", "bob", "cid"}


def failed_over(pair: Pair, namespace: str, home: Path, **options: Any) -> tuple[Lab, int]:
    """Return a lab and its item after a promotion that lost the latest writes."""
    lab = Lab(pair.url, namespace, home, **options)
    item = warmed(lab, "ann", "cid")
    Lost(item).acknowledge(lab, pair)
    pair.fail_over()
    return lab, item


@pytest.mark.race(number=30)
def test_failover_loses_a_suffix(pair: Pair, namespace: str, tmp_path: Path) -> None:
    """The replica's stale head is ignored and its old entry is skipped. Only dan's like is lost."""
    lab, item = failed_over(pair, namespace, tmp_path)
    with lab:
        assert lab.cached_likers(item) == {"ann"}
        assert lab.journal(item) == {field("cid"): f"0:{lab.known.epoch}.1"}
        assert lab.read(item, "bob") == LikeStatus(True, 3)
        assert lab.like(item, "bob").changed is False
        lab.open()
        lab.assert_likers(item, {"ann", "bob", "cid"}, {"dan"})
        assert drifted(lab.engine) == []


@pytest.mark.race(number=30)
def test_control_failover_without_the_server_identity(
    pair: Pair, namespace: str, tmp_path: Path
) -> None:
    """Without the identity check, the promoted replica's stale head is trusted."""
    lab, item = failed_over(pair, namespace, tmp_path)
    with lab:
        run_id = pair.ask_replica("INFO", "server")["run_id"]
        history = pair.ask_replica("INFO", "replication")["master_replid"]
        lab.command("HSET", lab.keys.epoch_record, "id", f"{run_id}:{history}")
        lab.open()
        assert lab.read(item, "bob") == LikeStatus(False, 1)  # wrong: SQL has bob, and cid
        assert lab.like(item, "bob").changed is True  # wrong


@pytest.mark.race(number=30)
def test_the_epoch_is_raised_in_sql_first(pair: Pair, namespace: str, tmp_path: Path) -> None:
    """An old flusher is rejected as soon as SQL has the new epoch, even before the server does."""
    with Lab(pair.url, namespace, tmp_path) as lab:
        item = warmed(lab, "ann", "cid")
        lab.unlike(item, "ann")
        zombie = lab.run("f.claim", f=lab.flush(item))  # of the old primary
        pair.caught_up()
        pair.fail_over()
        before = lab.epoch_record()
        play = lab.run("o.epoch o.look o.zscore o.raise_epoch", o=lab.opener())
        assert lab.epoch_record() == before  # The server still has the old epoch.
        assert lab.store.epoch(lab.shard.shard_id) == int(before["e"]) + 1
        zombie.run("f.commit f.epoch")
        assert lab.rows(item) == {"ann", "cid"}
        play.run("o.open")
        assert int(lab.epoch_record()["e"]) == int(before["e"]) + 1
        lab.known = play.result("o")
        zombie.run("f.*")
        lab.assert_likers(item, {"cid"}, {"ann"})  # the unlike was replicated, and is not lost


@pytest.mark.race(number=30)
async def test_client_follows_the_failover_and_reports_the_loss(pair: Pair, engine: Engine) -> None:
    events: list[Event] = []
    async with AsyncClient.from_url(pair.url, observe=events.append) as client:
        likes = client.likes("activities", store=SqlLikes(engine, **TABLES), options=SLOW)
        await likes.like(1, "bob")
        await likes.drain()
        await asyncio.to_thread(pair.caught_up)
        pair.fall_behind()
        await likes.like(1, "cid")
        await likes.drain()  # SQL has it, the replica has not
        await likes.like(1, "dan")
        await likes.unlike(2, "ann")
        await likes.like(3, "eve", durability="committed")
        pair.fail_over()
        assert await likes.status(1, "cid") == LikeStatus(True, 3)
        await asyncio.gather(*likes._engine.waits.spawned)
        assert await likes.status(2, "ann") == LikeStatus(True, 1)
        assert await likes.status(3, "eve") == LikeStatus(True, 2)
        assert await likes.drain() == 0
    lost = [(event.count, set(event.items)) for event in events if isinstance(event, LikesLost)]
    assert lost == [(2, {"1", "2"})]
    assert [event.epoch for event in events if isinstance(event, ShardOpened)] == [1, 2]
    assert rows_of(engine, 1) == {"ann", "bob", "cid"}
    assert rows_of(engine, 2) == {"ann"}
    assert rows_of(engine, 3) == {"ann", "eve"}
    assert drifted(engine) == []


@pytest.mark.race(number=30)
def test_surviving_old_primary_writes_nothing(pair: Pair, namespace: str, tmp_path: Path) -> None:
    """Once the new primary is open, SQL rejects a flusher that still reads from the old one."""
    with Lab(pair.url, namespace, tmp_path) as lab:
        item = warmed(lab, "ann")
        pair.caught_up()
        pair.fall_behind()
        with Client.from_url(pair.primary.unix_url, namespace=namespace) as left:
            shard, known = lab.own(), lab.known
            result = run_sync(protocol.set_like(left.port, shard, str(item), "bob", True))
            assert result.changed
            pair.promote()
            lab.client.close()
            lab.client = Client.from_url(pair.url, namespace=namespace)
            lab.port = lab.client.port
            lab.open()
            claimed = run_sync(
                left.port.run(
                    shard.scripts.claim(
                        (shard.keys.epoch_record, shard.keys.due, shard.keys.journal(str(item))),
                        (known.epoch, known.server, 1000, 10, str(item)),
                        known.server,
                    )
                )
            )
            batch = flush.read_batch(shard.store, str(item), claimed.journals[0])
            assert [change.user for change in batch.changes] == ["bob"]
            done = lab.store.commit(shard.shard_id, int(known.epoch), claimed.fence, [batch])
            assert done.refused == "epoch"  # type: ignore[union-attr]
        assert lab.rows(item) == {"ann"}
        lab.assert_likers(item, {"ann"}, {"bob"})


# -- versions and clocks


@pytest.mark.race(number=31)
def test_version_counter_regresses(lab: Lab) -> None:
    """Sequence numbers restart after a loss, but the epoch keeps new versions greater."""
    r31(lab)


@pytest.mark.race(number=31)
def test_control_versions_without_epoch(make_lab: LabMaker) -> None:
    with must_fail():
        r31(make_lab(store=lambda engine: VersionsWithoutEpoch(engine, **TABLES)))


@pytest.mark.race(number=32)
def test_flush_from_the_old_timeline(lab: Lab) -> None:
    """A batch claimed before a total loss is rejected once a new epoch has started."""
    r32(lab)


@pytest.mark.race(number=32)
def test_control_old_flush_without_the_epoch(make_lab: LabMaker) -> None:
    with must_fail():
        r32(make_lab(store=lambda engine: AnyEpoch(engine, **TABLES)))


class Clock:
    """An adjustable clock for a server process. Its files are stored in ``home``."""

    def __init__(self, home: Path) -> None:
        self._file = home / "clock"
        self.step(0)
        found = subprocess.run(
            ["faketime", "-f", "+0s", "env"], capture_output=True, text=True, check=True
        )
        variables = [line.partition("=") for line in found.stdout.splitlines()]
        (preload,) = (value for name, _, value in variables if name == "LD_PRELOAD")
        self.server = home / "server"
        self.server.write_text(
            f"#!/bin/sh\nexport LD_PRELOAD='{preload}' FAKETIME_TIMESTAMP_FILE='{self._file}'\n"
            "export FAKETIME_NO_CACHE=1 FAKETIME_DONT_FAKE_MONOTONIC=1\n"
            f"exec '{find_binary('valkey')}' \"$@\"\n"
        )
        self.server.chmod(0o700)

    def step(self, seconds: int) -> None:
        """Set the clock's offset from real time, in seconds."""
        written = self._file.with_name("next")
        written.write_text(f"{seconds:+d}\n")
        written.rename(self._file)


@pytest.fixture
def clock(tmp_path: Path) -> Clock:
    require("valkey", find_binary("valkey") is not None)
    require("faketime", find_binary("faketime") is not None)
    return Clock(tmp_path)


DAY = 86_400


def clock_steps_back(lab: Lab, clock: Clock) -> int:
    """Change likes before and after the server's clock goes back a day. Return the item."""
    item = warmed(lab, "u1")
    lab.like(item, "u2")
    lab.unlike(item, "u1")
    before = int(lab.command("TIME")[0])
    clock.step(-DAY)
    until_sync(lambda: int(lab.command("TIME")[0]) < before - DAY + 600)
    lab.like(item, "u3")
    lab.like(item, "u1")
    seqs = [int(entry.partition(".")[2]) for _, entry in sorted(lab.journal(item).items())]
    assert seqs == [4, 1, 3]  # For u1, u2 and u3. They follow the order of arrival.
    return item


def due_in(lab: Lab) -> tuple[str, ...]:
    """Return the items that are due now."""
    return run_sync(lab.port.run(read_due(lab.shard))).items


@pytest.mark.race(number=31)
def test_clock_steps_back(clock: Clock, namespace: str, tmp_path: Path) -> None:
    """Versions, tokens and epochs are counters, and pending items are still flushed on time."""
    with (
        ServerProcess(str(clock.server)) as server,
        lab_maker(server.url, namespace, tmp_path) as make,
    ):
        lab = make(claim_time=2.0)
        item = clock_steps_back(lab, clock)
        assert due_in(lab) == (str(item),)
        lab.flush_now(item)
        assert lab.rows(item) == {"u1", "u2", "u3"}
        lab.unlike(item, "u2")
        lab.flush_now(item)
        lab.assert_likers(item, {"u1", "u3"}, {"u2"})


@pytest.mark.race(number=31)
def test_clock_steps_back_before_a_restart(clock: Clock, namespace: str, tmp_path: Path) -> None:
    """The new epoch is greater even though the clock is earlier."""
    with (
        ServerProcess(str(clock.server), aof="always") as server,
        lab_maker(server.url, namespace, tmp_path) as make,
    ):
        lab = make()
        item = warmed(lab, "u1")
        lab.like(item, "u2")
        lab.flush_now(item)
        lab.like(item, "u3")
        before = int(lab.epoch_record()["e"])
        clock.step(-DAY)
        server.restart()
        assert lab.read(item, "u3") == LikeStatus(True, 3)
        lab.open()
        assert int(lab.epoch_record()["e"]) == before + 1
        lab.unlike(item, "u2")
        lab.assert_likers(item, {"u1", "u3"}, {"u2"})


@pytest.mark.race(number=31)
def test_control_clock_step_without_the_overdue_check(
    clock: Clock, namespace: str, tmp_path: Path
) -> None:
    """Without the check for impossible due times, the flush would be a day late."""
    scripts = without("due", "if #items < limit then", "if false then")
    with (
        ServerProcess(str(clock.server)) as server,
        lab_maker(server.url, namespace, tmp_path) as make,
    ):
        lab = make(claim_time=2.0, scripts=scripts)
        clock_steps_back(lab, clock)
        assert due_in(lab) == ()  # wrong


# -- replicas, slots


@pytest.mark.race(number=45)
def test_read_from_a_replica(pair: Pair, namespace: str, tmp_path: Path) -> None:
    """A client that is pointed at a replica raises an error instead of reading stale data."""
    with Lab(pair.url, namespace, tmp_path) as lab:
        item = warmed(lab, "u1")
        pair.caught_up()
        pair.fall_behind()
        lab.like(item, "me")
        # Negative control: the replica has all of the item's keys, without the like.
        assert pair.ask_replica("EXISTS", lab.keys.head(str(item))) == 1
        assert pair.ask_replica("GET", lab.keys.bucket(str(item), 0)).split()[1:] == [b"u1"]
        with Client.from_url(pair.replica.unix_url, namespace=namespace) as lost:
            likes = lost.likes("likes", store=lab.store, options=SLOW, on_down="raise")
            with pytest.raises(Unavailable, match="replica"):
                likes.status(item, "me")
        assert lab.read(item, "me") == LikeStatus(True, 2)


@pytest.fixture(scope="module")  # A new cluster takes two seconds to accept commands.
def cluster_node() -> Iterator[ServerProcess]:
    """A server in cluster mode that holds all slots: it refuses keys of several slots in one call."""
    require("valkey", find_binary("valkey") is not None)
    bus = str(free_port())  # The default, the port plus 10,000, may be out of range.
    with (
        ServerProcess(
            "valkey", "--cluster-enabled", "yes", "--cluster-port", bus, port=0
        ) as server,
        Client.from_url(server.unix_url) as client,
    ):
        assert client.command("CLUSTER", "ADDSLOTSRANGE", 0, 16383) == b"OK"
        until_sync(lambda: b"cluster_state:ok" in client.command("CLUSTER", "INFO"), interval=0.02)
        yield server


@pytest.mark.race(number=46)
def test_keys_in_different_slots(
    cluster_node: ServerProcess, namespace: str, tmp_path: Path
) -> None:
    """Each script uses one slot, and the shards are spread over many."""
    with lab_maker(cluster_node.unix_url, namespace, tmp_path) as make:
        lab = make(full_max=1)
        item = warmed(lab, "u1", "u2")
        lab.like(item, "u3")
        lab.unlike(item, "u1")
        lab.read(item, "u9")
        keys = lab.keys
        names = [keys.epoch_record, keys.due, keys.since]
        names += [key_of(str(item)) for key_of in (keys.head, keys.journal, keys.tokens, keys.log)]
        names += [keys.bucket(str(item), number) for number in range(4)]
        assert len({lab.command("CLUSTER", "KEYSLOT", name) for name in names}) == 1
        lab.assert_likers(item, {"u2", "u3"}, {"u1"})
        tags = [like_shard(namespace, "likes", number).epoch_record for number in range(256)]
        assert len({lab.command("CLUSTER", "KEYSLOT", tag) for tag in tags}) > 200


@pytest.mark.race(number=46)
def test_control_untagged_keys_are_rejected(
    cluster_node: ServerProcess, namespace: str, tmp_path: Path
) -> None:
    class Scattered(CommonDesign):
        def _key(self, part: str) -> str:
            return f"{self.lab.client.namespace}:{part}:{self.item}"  # no hash tag

    with lab_maker(cluster_node.unix_url, namespace, tmp_path) as make:
        lab = make()
        common = Scattered(lab, lab.item("u1"))
        with pytest.raises(Refused, match="CROSSSLOT"):
            lab.do(common.blind_click("u2", True))


@pytest.mark.race(number=47)
def test_user_index_in_another_slot(engine: Engine, server_url: str, namespace: str) -> None:
    """A user's list has no index of its own. It reads the journals, which the like's script writes."""
    with Client.from_url(server_url, namespace=namespace) as client:
        likes = client.likes("likes", store=SqlLikes(engine, **TABLES), options=SLOW)
        likes.like(1, "bob")
        likes.preload([2])
        shard = likes._shards[0]
        run_sync(
            protocol.set_like(client.port, shard, "2", "bob", True)
        )  # The caller then crashes.
        assert sorted(likes.liked_by("bob").items) == [1, 2]
        assert likes.drain() == 0
        assert sorted(likes.liked_by("bob").items) == [1, 2]


@pytest.mark.race(number=47)
def test_control_user_index_misses_the_like(lab: Lab) -> None:
    """The common way: the click writes the index, and nothing else ever does."""
    common = CommonDesign(lab, lab.item()).warm()
    index = f"{{{lab.client.namespace}:index}}:u1"

    def click(crash: bool) -> None:
        assert lab.do(common.click("u1", True)) is True
        if not crash:
            lab.command("ZADD", index, 1, common.item)

    click(crash=True)
    lab.do(common.consume())
    assert common.select() == {"u1"}
    assert lab.command("ZRANGE", index, 0, -1) == []  # wrong, for good
