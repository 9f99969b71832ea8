"""The scripts of a queue, one call at a time on a real server."""

from __future__ import annotations

import time
from typing import Any

import pytest

from fencepost import Client
from fencepost._core.port import run_sync
from fencepost.errors import ServerError
from fencepost.jobs import protocol
from fencepost.jobs.protocol import Ack, WorkerIdentity
from fencepost.jobs.scripts import NO_FAILURES, StalePoll
from support.require import require
from support.servers.valkey import ServerProcess, find_binary
from support.worlds.jobs import QueueDriver, ack_with, done, keys_of, make_job

A, B = "a", "b"


def test_add_claim_and_acknowledge(driver: QueueDriver) -> None:
    assert driver.verdicts(make_job("1")) == ["created"]
    assert driver.verdicts(make_job("1")) == ["kept"]
    identity = WorkerIdentity(A)
    [claim] = driver.take(identity)
    assert claim.id == "1"
    assert driver.state("1") == "running"
    assert driver.take(identity) == []
    reply = driver.turn(identity, 10, done(claim))
    assert reply.applied == (True,)
    assert driver.remaining_keys() == set()


@pytest.mark.parametrize(("foreign", "when"), [("ready", "+0"), ("due", "+60000")])
def test_wrong_key_type_leaves_no_partial_write(
    driver: QueueDriver, client: Client, foreign: str, when: str
) -> None:
    """An error does not roll back a script's earlier writes."""
    old_state = {"ready": "due", "due": "ready"}[foreign]
    other_time = {"+0": "+60000", "+60000": "+0"}[when]
    driver.add(make_job("old", other_time, window="p", key="k"))
    assert driver.state("old") == old_state
    newer = make_job("new", when, window="p", key="k", moves=True)
    key = getattr(driver.keys, foreign)
    client.command("SET", key, "not ours")
    for batch in ([make_job("1", when)], [make_job("1", when), make_job("2", when)], [newer]):
        with pytest.raises(ServerError, match="WRONGTYPE"):
            driver.add(*batch)
    with pytest.raises(ServerError, match="WRONGTYPE"):
        run_sync(protocol.move(driver.io, driver.queue, "old", when))
    client.command("DEL", key)
    assert driver.state("old") == old_state
    assert driver.verdicts(make_job("1", when), make_job("2", when)) == ["created", "created"]
    assert (driver.state("1"), driver.state("2")) == (foreign, foreign)


def test_every_key_of_a_queue_shares_a_slot(driver: QueueDriver, client: Client) -> None:
    driver.add(
        make_job("1", window="60000", key="k"),
        make_job("2", "+60000", remember=60.0),
        make_job("3"),
    )
    identity = WorkerIdentity(A)
    first, second = driver.take(identity)
    driver.turn(identity, 0, done(first, keep=60_000), ack_with(second, "X", 0, "no"))
    keys = keys_of(client)
    assert len(keys) >= 9
    assert len({key.partition(b"{")[2].partition(b"}")[0] for key in keys}) == 1


def test_no_job_starts_before_it_is_due(driver: QueueDriver, client: Client) -> None:
    seconds, micros = map(int, client.command("TIME"))
    now_ms = seconds * 1000 + micros // 1000
    driver.add(make_job("at", str(now_ms + 60_000)), make_job("after", "+60000"))
    reply = driver.turn(WorkerIdentity(A))
    assert reply.claims == ()
    assert reply.wait is not None
    assert 50 < reply.wait <= 60
    # A job that is due in this millisecond starts, and a later one does not.
    for name, due_ms in (("now", now_ms), ("next", now_ms + 1_000_000)):
        driver.add(make_job(name, str(due_ms)))
    assert [item.id for item in driver.take(WorkerIdentity(B))] == ["now"]


def test_ready_by_priority_then_by_time(driver: QueueDriver) -> None:
    driver.add(make_job("late", priority=7), make_job("first", priority=0), make_job("plain"))
    driver.add(make_job("due", "+60000", priority=1))
    driver.make_due("due")
    assert [item.id for item in driver.take(WorkerIdentity(A))] == ["first", "due", "plain", "late"]


def test_jobs_of_one_priority_are_fifo(driver: QueueDriver) -> None:
    jobs = [make_job(f"{n:04}") for n in range(300)]
    driver.add(*jobs)
    assert [item.id for item in driver.take(WorkerIdentity(A), 300)] == [job.id for job in jobs]


def test_bulk_add_skips_duplicates_within_and_before_the_batch(driver: QueueDriver) -> None:
    driver.add(make_job("2", "+60000"))
    first, duplicate = make_job("1"), make_job("1")._replace(record=make_job("1").record + b"\x00")
    batch = (
        first,
        make_job("2"),
        duplicate,
        make_job("3"),
        make_job("4", priority=1),
        make_job("5", "+60000"),
    )
    extra = (
        make_job("6", "+60000"),
        make_job("7", window="p", key="k"),
        make_job("8", window="p", key="k"),
    )
    added = driver.add(*batch, *extra, make_job("9"))
    assert "".join(verdict[0] for verdict, _ in added) == "ckkcccc" + "ckc"
    assert [id for _, id in added] == ["1", "2", "1", "3", "4", "5", "6", "7", "7", "9"]
    taken = {claim.id: claim.record for claim in driver.take(WorkerIdentity(A), 20)}
    assert list(taken) == ["4", "1", "3", "7", "9"]
    assert taken["1"] == first.record
    assert {driver.state(id) for id in "256"} == {"due"}


def test_promotion_and_reclaim_are_bounded(driver: QueueDriver) -> None:
    """A large backlog must not block the server in one call."""
    jobs = [make_job(f"{n:04}", "+60000") for n in range(500)]
    driver.add(*jobs)
    for n in range(500):
        driver.client.command("ZADD", driver.keys.due, 1, f"{n:04}")
    taken = driver.take(WorkerIdentity(A), 10)
    assert len(taken) == 10
    assert driver.client.command("ZCARD", driver.keys.due) == 500 - protocol.PROMOTE_BATCH
    # A poll promotes enough to fill its slots.
    assert len(driver.take(WorkerIdentity(B), 490)) == 490
    lapsed = [f"{n:04}" for n in range(500)]
    for name in lapsed:
        driver.client.command("ZADD", driver.keys.claimed, "XX", 1, name)
    assert driver.turn(WorkerIdentity("c"), 0).reclaimed == protocol.PROMOTE_BATCH


# -- epochs


def test_epochs_are_unique_and_increasing(driver: QueueDriver) -> None:
    driver.add(*[make_job(f"{n}") for n in range(10)])
    identity = WorkerIdentity(A)
    epochs = [item.epoch for item in driver.take(identity, 4)] + [
        item.epoch for item in driver.take(identity, 6)
    ]
    assert epochs == sorted(set(epochs))
    now = time.time() * 1e6
    assert abs(epochs[0] - now) < 60e6


def test_reused_id_never_gets_an_old_epoch(driver: QueueDriver, client: Client) -> None:
    """The clock keeps epochs increasing even after the queue's keys are lost."""
    identity, seen = WorkerIdentity(A), []
    for loses in (False, True, False):
        driver.add(make_job("1"))
        [claim] = driver.take(identity)
        seen.append(claim)
        assert driver.turn(identity, 0, done(claim)).applied == (True,)
        if loses:
            client.command("DEL", *driver.keys.all)
    assert [item.epoch for item in seen] == sorted({item.epoch for item in seen})
    driver.add(make_job("1"))
    driver.take(identity)
    stale = driver.turn(identity, 0, *[done(item) for item in seen])
    assert stale.applied == (False,) * 3
    assert driver.state("1") == "running"


@pytest.mark.parametrize("verdict", ["D", "C", "R", "S", "B", "X", "P"])
def test_stale_acknowledgement_is_rejected(driver: QueueDriver, verdict: str) -> None:
    """The first worker pauses beyond its lease, and another worker takes over."""
    driver.add(make_job("1"))
    late, other = WorkerIdentity(A), WorkerIdentity(B)
    [old] = driver.take(late)
    driver.expire_leases("1")
    [new] = driver.take(other)
    assert new.epoch > old.epoch
    assert driver.turn(late, 0, ack_with(old, verdict, 1000)).applied == (False,)
    assert driver.status("1").epoch == new.epoch
    held = ((old.id, old.epoch, 20.0), (new.id, new.epoch, 20.0))
    assert run_sync(protocol.renew(driver.io, driver.queue, late, held)) == "LR"
    assert driver.turn(other, 0, done(new, b"\x01", 60_000)).applied == (True,)
    assert driver.turn(late, 0, ack_with(old, verdict, 1000)).applied == (False,)
    assert driver.status("1").outcome == b"\x01"


# -- Repeated polls


def test_repeated_poll_gets_the_same_reply(driver: QueueDriver) -> None:
    driver.add(make_job("1"), make_job("2"), make_job("3"))
    identity = WorkerIdentity(A)
    [first] = driver.take(identity, 1)
    call = protocol.poll_call(driver.queue, identity, 1, [done(first)])
    result: Any = driver.run(call)
    again: Any = driver.run(call)
    assert (result.applied, result.claims) == (again.applied, again.claims)
    assert result.applied == (True,)
    assert [item.id for item in result.claims] == ["2"]
    assert driver.state("3") == "ready"
    identity.turn += 1
    assert [item.id for item in driver.take(identity, 1)] == ["3"]
    identity.turn -= 1
    assert driver.run(call) == StalePoll()  # This is a delayed duplicate.


def test_unconfirmed_claim_is_not_a_crash(driver: QueueDriver) -> None:
    driver.add(make_job("1", crashes=1))
    for n in range(5):
        [claim] = driver.take(WorkerIdentity(f"gone{n}"))
        driver.expire_leases("1")
    assert (claim.counts.crashes, claim.counts.unseen) == (0, 4)
    identity = WorkerIdentity(A)
    [claim] = driver.take(identity)
    driver.run(protocol.confirm_call(driver.queue, identity))
    driver.expire_leases("1")
    assert driver.take(WorkerIdentity(B)) == []
    assert driver.state("1") == "dead"
    assert driver.status("1").counts.reason == "lost by worker a"


@pytest.mark.parametrize("operation", ["turn", "renew", "known"])
def test_any_later_request_confirms_a_claim(driver: QueueDriver, operation: str) -> None:
    driver.add(make_job("1"))
    identity = WorkerIdentity(A)
    [claim] = driver.take(identity)
    match operation:
        case "turn":
            driver.turn(identity, 0)
        case "renew":
            held = [(claim.id, claim.epoch, 20.0)]
            run_sync(protocol.renew(driver.io, driver.queue, identity, held))
        case "known":
            driver.run(protocol.confirm_call(driver.queue, identity))
    driver.expire_leases("1")
    [again] = driver.take(WorkerIdentity(B))
    assert (again.counts.crashes, again.counts.tries) == (1, 0)


def test_reclaiming_poll_confirms_its_own_workers_claim(driver: QueueDriver) -> None:
    driver.add(make_job("1"))
    identity = WorkerIdentity(A)
    driver.take(identity)
    driver.expire_leases("1")
    assert driver.turn(identity, 0).reclaimed == 1
    [again] = driver.take(WorkerIdentity(B))
    assert (again.counts.crashes, again.counts.unseen) == (1, 0)


def test_job_is_dead_after_ten_unconfirmed_losses(driver: QueueDriver) -> None:
    driver.add(make_job("1"))
    for n in range(10):
        assert driver.take(WorkerIdentity(f"gone{n}"))
        driver.expire_leases("1")
    assert driver.take(WorkerIdentity(A)) == []
    assert driver.state("1") == "dead"


# -- tokens


def test_at_most_one_wakeup_token_exists(driver: QueueDriver) -> None:
    driver.add(make_job("1"))
    driver.add(make_job("2"), make_job("3"))
    assert driver.tokens() == 1
    driver.client.command("DEL", driver.keys.wake)
    driver.add(make_job("far", "+60000"))
    assert driver.tokens() == 0  # An idle worker polls before this job is due.
    driver.add(make_job("soon", "+500"))
    assert driver.tokens() == 1


def test_worker_that_leaves_jobs_wakes_another(driver: QueueDriver) -> None:
    driver.add(make_job("1"), make_job("2"))
    identity = WorkerIdentity(A)
    driver.client.command("DEL", driver.keys.wake)  # the token that woke it
    [first] = driver.take(identity, 1)
    assert driver.tokens() == 1
    driver.client.command("DEL", driver.keys.wake)
    [second] = driver.take(identity, 1, done(first))
    assert driver.tokens() == 0
    # A job is due before the next regular poll, and this worker has no slot for it.
    driver.add(make_job("soon", "+500"))
    driver.client.command("DEL", driver.keys.wake)
    driver.turn(identity, 0)
    assert driver.tokens() == 1
    driver.client.command("DEL", driver.keys.wake)
    driver.turn(identity, 1)
    assert driver.tokens() == 0  # This worker has a slot, so it will claim the job itself.
    driver.turn(identity, 0, done(second))


def test_paused_or_saturated_queue_wakes_no_worker(driver: QueueDriver) -> None:
    driver.add(make_job("1"), make_job("2"))
    identity = WorkerIdentity(A)
    driver.client.command("DEL", driver.keys.wake)
    [first] = driver.take(identity, 5, limit=1)
    reply = driver.turn(identity, 5, limit=1)
    assert (reply.claims, reply.wait, driver.tokens()) == ((), None, 0)
    [second] = driver.take(identity, 5, done(first), limit=1)
    assert second.id == "2"
    run_sync(protocol.pause(driver.io, driver.queue, True))
    driver.add(make_job("3"))
    driver.client.command("DEL", driver.keys.wake)
    reply = driver.turn(identity, 5, done(second))
    assert (reply.claims, reply.wait, driver.tokens()) == ((), None, 0)
    run_sync(protocol.pause(driver.io, driver.queue, False))
    assert driver.tokens() == 1
    assert [item.id for item in driver.take(identity)] == ["3"]


# -- The order of steps in a poll


def test_acknowledgement_wins_over_reclaim_in_the_same_poll(
    driver: QueueDriver,
) -> None:
    driver.add(make_job("1"))
    identity = WorkerIdentity(A)
    [claim] = driver.take(identity)
    driver.expire_leases("1")
    reply = driver.turn(identity, 5, done(claim))
    assert (reply.applied, reply.reclaimed, reply.claims) == ((True,), 0, ())
    assert driver.remaining_keys() == set()


def test_reclaimed_job_can_be_claimed_in_the_same_poll(driver: QueueDriver) -> None:
    driver.add(make_job("1"), make_job("2"))
    [old] = driver.take(WorkerIdentity(A), 1)
    driver.expire_leases("1")
    first, second = driver.take(WorkerIdentity(B))
    assert (first.id, second.id) == ("1", "2")  # The reclaimed job keeps its position.
    assert first.epoch > old.epoch


# -- unique keys


def test_unique_while_pending(driver: QueueDriver) -> None:
    first, second = make_job("1", window="p", key="k"), make_job("2", window="p", key="k")
    assert driver.add(first)[0][1] == "1"
    [kept] = driver.add(second)
    assert kept == ("kept", "1")
    identity = WorkerIdentity(A)
    [claim] = driver.take(identity)
    assert driver.verdicts(second) == ["created"]
    driver.turn(identity, 0, ack_with(claim, "R", 60_000))
    assert driver.verdicts(make_job("3", window="p", key="k")) == ["kept"]
    assert driver.verdicts(make_job("4", window="p", key="other")) == ["created"]


def test_unique_while_running(driver: QueueDriver) -> None:
    def another(n: int) -> Any:
        return driver.add(make_job(str(n), window="r", key="k"))[0]

    another(1)
    assert another(2)[0] == "kept"
    identity = WorkerIdentity(A)
    [claim] = driver.take(identity)
    refused = another(3)
    assert refused == ("running", "1")
    driver.turn(identity, 0, ack_with(claim, "R", 0, "again"))
    assert another(4)[0] == "kept"
    [claim] = driver.take(identity)
    driver.turn(identity, 0, done(claim))
    assert another(5)[0] == "created"
    assert driver.client.command("HGETALL", driver.keys.unique) == {b"k": b"5"}


def test_unique_for_a_period_after_completion(driver: QueueDriver) -> None:
    driver.add(make_job("1", window="60000", key="k"))
    identity = WorkerIdentity(A)
    [claim] = driver.take(identity)
    assert driver.verdicts(make_job("2", window="60000", key="k")) == ["running"]
    driver.turn(identity, 0, done(claim))
    assert driver.verdicts(make_job("3", window="60000", key="k")) == ["recent"]
    for entry in driver.client.command("ZRANGE", driver.keys.remembered, 0, -1):
        driver.client.command("ZINCRBY", driver.keys.remembered, -60_001, entry)
    assert driver.verdicts(make_job("4", window="60000", key="k")) == ["created"]
    driver.take(identity)
    assert driver.client.command("ZSCORE", driver.keys.remembered, "kk") is None


def test_debounce_moves_the_job_and_replaces_its_arguments(driver: QueueDriver) -> None:
    driver.add(make_job("1", "+60000", window="p", key="k", priority=3))
    newer = make_job("2", "+90000", window="p", key="k", moves=True, priority=1)
    [moved] = driver.add(newer)
    assert moved == ("moved", "1")
    assert driver.client.command("ZCARD", driver.keys.due) == 1
    assert driver.client.command("HGET", driver.keys.bodies, "1") == newer.record
    driver.add(make_job("3", "+0", window="p", key="k", moves=True))
    [claim] = driver.take(WorkerIdentity(A))
    assert claim.id == "1"


def test_debounce_resets_the_failure_count(driver: QueueDriver) -> None:
    driver.add(make_job("1", window="r", key="k"))
    identity = WorkerIdentity(A)
    [claim] = driver.take(identity)
    driver.turn(identity, 0, ack_with(claim, "R", 0, "no"))
    [claim] = driver.take(identity)
    driver.turn(identity, 0, ack_with(claim, "S", 60_000, "snoozed"))  # A retry would be replaced.
    assert driver.status("1").counts.tries == 1
    assert driver.verdicts(make_job("2", window="r", key="k", moves=True)) == ["moved"]
    [claim] = driver.take(identity)
    assert (claim.id, claim.counts) == ("1", NO_FAILURES)


def test_remembered_id_cannot_be_reused(driver: QueueDriver) -> None:
    driver.add(make_job("1", remember=60.0))
    identity = WorkerIdentity(A)
    [claim] = driver.take(identity)
    driver.turn(identity, 0, done(claim))
    assert driver.verdicts(make_job("1", remember=60.0)) == ["kept"]
    assert driver.take(identity) == []
    driver.client.command("ZADD", driver.keys.remembered, 1, "i1")
    assert driver.verdicts(make_job("1", remember=60.0)) == ["created"]


def test_resend_skips_a_job_that_already_finished(driver: QueueDriver) -> None:
    driver.add(make_job("1"))
    identity = WorkerIdentity(A)
    [claim] = driver.take(identity)
    driver.turn(identity, 0, done(claim, keep=60_000))
    assert driver.add(make_job("1"), make_job("2"), again=True)[0][0] == "kept"
    assert [item.id for item in driver.take(identity)] == ["2"]


# -- Outcomes


def test_failures_are_counted_with_the_last_reason(driver: QueueDriver) -> None:
    driver.add(make_job("1"))
    identity = WorkerIdentity(A)
    for n in range(3):
        [claim] = driver.take(identity)
        assert (claim.counts.tries, claim.counts.crashes) == (n, 0)
        driver.turn(identity, 0, ack_with(claim, "R", 60_000, f"no {n}"))
        assert driver.state("1") == "due"
        driver.make_due("1")
    [claim] = driver.take(identity)
    driver.turn(identity, 0, ack_with(claim, "S", 60_000))
    driver.make_due("1")
    [claim] = driver.take(identity)
    assert claim.counts.tries == 3
    assert claim.counts.reason == "no 2"
    driver.turn(identity, 0, ack_with(claim, "X", 0, "for good"))
    assert driver.state("1") == "dead"
    dead = run_sync(protocol.status(driver.io, driver.queue, "1"))
    assert (dead.counts.tries, dead.counts.reason) == (4, "for good")


def test_returned_job_keeps_its_position(driver: QueueDriver) -> None:
    driver.add(make_job("1"), make_job("2"))
    identity = WorkerIdentity(A)
    [claim] = driver.take(identity, 1)
    driver.turn(identity, 0, ack_with(claim, "B"))
    again = driver.take(WorkerIdentity(B))
    assert [item.id for item in again] == ["1", "2"]
    assert [item.counts.tries + item.counts.crashes + item.counts.unseen for item in again] == [
        0,
        0,
    ]


def test_replay_and_discard(driver: QueueDriver) -> None:
    driver.add(make_job("1", window="r", key="k"), make_job("2"))
    identity = WorkerIdentity(A)
    claims = driver.take(identity)
    driver.turn(identity, 0, *[ack_with(claim, "X", 0, "no") for claim in claims])
    assert driver.client.command("EXISTS", driver.keys.unique) == 0
    assert run_sync(protocol.replay(driver.io, driver.queue, ["1", "1", "nobody"])) == 1
    assert driver.verdicts(make_job("3", window="r", key="k")) == ["kept"]
    [claim] = driver.take(identity)
    assert (claim.id, claim.counts.tries) == ("1", 0)
    driver.turn(identity, 0, done(claim))
    assert run_sync(protocol.discard(driver.io, driver.queue, ["1", "2"])) == 1
    assert driver.remaining_keys() == set()


def test_corrupt_record_does_not_block_other_jobs(driver: QueueDriver) -> None:
    driver.client.command("HSET", driver.keys.bodies, "1", b"\xff\x00garbage")
    driver.client.command("ZADD", driver.keys.ready, 1, "1")
    driver.add(make_job("2"))
    identity = WorkerIdentity(A)
    first, second = driver.take(identity)
    driver.turn(identity, 0, ack_with(first, "P", 0, "not to be read"), done(second))
    assert driver.state("1") == "dead"
    driver.client.command("ZADD", driver.keys.ready, 1, "no-body")
    assert driver.take(identity) == []
    driver.client.command("ZADD", driver.keys.claimed, 1, "no-claim")
    assert driver.turn(identity, 1).reclaimed == 1


def test_cancel_and_move_in_each_state(driver: QueueDriver) -> None:
    def cancel(job: str, running: bool = False) -> str:
        return run_sync(protocol.cancel(driver.io, driver.queue, job, running)).value

    def move(job: str, when: str) -> Any:
        return run_sync(protocol.move(driver.io, driver.queue, job, when))

    driver.add(make_job("1", window="r", key="k"), make_job("2", "+60000"), make_job("3"))
    assert cancel("1") == "cancelled"
    assert driver.state("1") == "cancelled"
    assert cancel("1") == "gone"
    assert driver.client.command("EXISTS", driver.keys.unique) == 0
    assert move("2", "+0")
    assert driver.state("2") == "ready"
    assert move("3", "+60000")
    assert driver.state("3") == "due"
    identity = WorkerIdentity(A)
    [claim] = driver.take(identity)
    assert claim.id == "2"
    for job, code in (("2", b"RUNNING"), ("1", b"GONE")):
        assert not move(job, "+1")
        script, keys = driver.queue.scripts.move, driver.keys.enqueue
        assert driver.client.command("EVAL", script.plain, len(keys), *keys, job, "+1", 1) == [code]
    assert cancel("2") == "running"
    assert cancel("2", running=True) == "stopped"
    held = [(claim.id, claim.epoch, 20.0)]
    assert run_sync(protocol.renew(driver.io, driver.queue, identity, held)) == "L"
    assert driver.turn(identity, 0, done(claim, b"\x01", 60_000)).applied == (False,)
    assert driver.state("2") == "cancelled"


def test_renewal_never_shortens_a_lease(driver: QueueDriver) -> None:
    driver.add(make_job("1", lease=60.0))
    identity = WorkerIdentity(A)
    [claim] = driver.take(identity)

    def renew(lease: float) -> float:
        held = [(claim.id, claim.epoch, lease)]
        assert run_sync(protocol.renew(driver.io, driver.queue, identity, held)) == "R"
        return float(driver.client.command("ZSCORE", driver.keys.claimed, "1"))

    first = renew(60.0)
    assert renew(0.1) >= first
    assert renew(600.0) > first + 500_000


def test_queue_stats_count_the_jobs_in_each_state(driver: QueueDriver) -> None:
    driver.add(
        make_job("1"),
        make_job("2"),
        make_job("3"),
        make_job("4", "+60000"),
        make_job("5", "+60000"),
    )
    identity = WorkerIdentity(A)
    first, _ = driver.take(identity, 2)
    driver.turn(identity, 0, ack_with(first, "X"))
    driver.make_due("4")
    stats = run_sync(protocol.count(driver.io, driver.queue))
    assert (stats.ready, stats.due, stats.overdue) == (1, 2, 1)
    assert (stats.running, stats.dead, stats.paused) == (1, 1, False)
    assert stats.late > 1e9  # make_due() sets a time in 1970.


def test_departed_workers_are_pruned(driver: QueueDriver) -> None:
    for n in range(3):
        driver.turn(WorkerIdentity(f"w{n}"), 0)
        driver.client.command("ZADD", driver.keys.alive, 1, f"w{n}")
    driver.turn(WorkerIdentity(A), 0)
    driver.turn(WorkerIdentity(B), 0)
    assert driver.client.command("ZRANGE", driver.keys.alive, 0, -1) == [b"a", b"b"]
    assert driver.client.command("HKEYS", driver.keys.workers) == [b"a", b"b"]


def test_acknowledgement_of_unknown_job_is_rejected(driver: QueueDriver) -> None:
    assert driver.turn(WorkerIdentity(A), 0, Ack("nobody", 7, "D")).applied == (False,)


# -- servers


def test_the_scripts_on_redis() -> None:
    """Redis has an older Lua than Valkey."""
    require("redis", find_binary("redis") is not None)
    with ServerProcess("redis") as server, Client.from_url(server.unix_url) as client:
        driver = QueueDriver(client)
        driver.add(
            make_job("1", window="r", key="k"), make_job("2", "+60000"), make_job("3", priority=0)
        )
        identity = WorkerIdentity(A)
        third, first = driver.take(identity)
        assert (third.id, first.id) == ("3", "1")
        held = [(first.id, first.epoch, 60.0)]
        assert run_sync(protocol.renew(driver.io, driver.queue, identity, held)) == "R"
        assert driver.turn(identity, 0, done(third), ack_with(first, "R", 0, "no")).applied == (
            True,
            True,
        )
        assert run_sync(protocol.move(driver.io, driver.queue, "2", "+0"))
        driver.expire_leases(*[claim.id for claim in driver.take(WorkerIdentity(B))])
        again = driver.take(identity)
        assert [(claim.id, claim.counts.tries) for claim in again] == [("1", 1), ("2", 0)]
        driver.turn(
            identity, 0, ack_with(again[0], "X", 0, "for good"), done(again[1], keep=60_000)
        )
        assert [driver.state(item) for item in "123"] == ["dead", "done", "gone"]
        assert run_sync(protocol.replay(driver.io, driver.queue, ["1"])) == 1
        assert run_sync(protocol.cancel(driver.io, driver.queue, "1", False)).value == "cancelled"
        assert run_sync(protocol.count(driver.io, driver.queue)).ready == 0


def test_retry_that_a_restarted_process_has_left_counts_as_a_failure(driver: QueueDriver) -> None:
    driver.add(make_job("1", window="p", key="k"))
    identity = WorkerIdentity(A)
    [claim] = driver.take(identity)
    driver.turn(identity, 0, ack_with(claim, "Y", 60_000, "hung"))
    assert driver.status("1").counts.tries == 1
    assert driver.verdicts(make_job("2", window="p", key="k")) == ["created"]
