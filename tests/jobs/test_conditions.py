"""Conditions of the job scripts, each with a mutant that its test must notice."""

import pytest

from fencepost._core.port import run_sync
from fencepost.jobs import protocol
from fencepost.jobs.encoding.record import record_digest
from fencepost.jobs.outbox.protocol import SCRIPTS as RELAY_SCRIPTS
from fencepost.jobs.protocol import WorkerIdentity
from support.explore import with_mutants
from support.worlds.jobs import CLOCKED, QueueDriver, ack_with, done, make_job

HOUR_MS = 3_600_000
FAR_MS = 4_000_000_000_000
FAILURE = "KeyError: 1\x1eTraceback"


@pytest.fixture
def worker():
    return WorkerIdentity("a")


def keyed(id, task="task", when="+0", window="r", argument=1, **options):
    job = make_job(id, when, window=window, key="k", **options)
    call = task.encode() + bytes([0x91, argument])  # A name has four letters.
    return job._replace(record=job.record.replace(b"task\x91\x01", call))


def end_attempt(driver, worker, verdict, text="failed"):
    [claim] = driver.take(worker)
    driver.take(worker, 0, ack_with(claim, verdict, HOUR_MS, text))


def cancel(driver, id):
    run_sync(protocol.cancel(driver.io, driver.queue, id, running=False))


def purge(driver, *listed):
    return driver.run(driver.queue.scripts.purge(driver.keys.all, (0, "", 1, *listed)))[1]


def now_ms(driver):
    seconds, microseconds = map(int, driver.client.command("TIME"))
    return seconds * 1000 + microseconds // 1000


def relay(driver, job, age_ms=0):
    """Deliver a job as the outbox row 1, and return its code."""
    row = (1, job.id, job.when, "m" if job.moves else "k", int(job.remember * 1000), job.record)
    args = (1000, now_ms(driver) + 600_000, HOUR_MS, *row, age_ms, 0)
    return driver.run(RELAY_SCRIPTS.relay(driver.keys.enqueue, args))[0]


# -- The id of a dead job


@with_mutants(
    "add",
    ("exists and not result and is_dead(q, id)", "false"),
    ("is_dead(q, id) and 'X' or 'K'", "'K'"),
    "not result and ",
)
def test_id_of_a_dead_job_is_refused_unless_the_send_is_a_resend(driver, worker):
    driver.add(job := make_job("1"))
    end_attempt(driver, worker, "X")
    assert driver.verdicts(job) == ["dead"]
    assert driver.verdicts(*map(make_job, "123456789"))[0] == "dead"
    assert driver.add(job, again=True) == [("kept", "1")]


@with_mutants(
    "add",
    " and redis.call('HEXISTS', q.claims, id) == 0\n",
    "and not redis.call('ZSCORE', q.due, id) ",
    " and not redis.call('ZSCORE', q.ready, id)",
)
def test_job_that_is_retried_is_not_dead(driver, worker):
    driver.add(job := make_job("1"))
    end_attempt(driver, worker, "R")
    assert driver.verdicts(job) == ["kept"]
    driver.make_due("1")
    driver.add(make_job("first", priority=0))
    driver.take(worker, 1)
    assert driver.client.command("ZSCORE", driver.keys.ready, "1") is not None
    assert driver.verdicts(job) == ["kept"]
    assert driver.take(worker)
    assert driver.verdicts(job) == ["kept"]


@with_mutants(
    "relay", ("if code ~= 'X' then", "if true then"), ("if code ~= 'X' then", "if false then")
)
def test_row_is_remembered_unless_a_dead_job_has_its_id(driver, worker):
    driver.add(job := make_job("1"))
    end_attempt(driver, worker, "X")
    assert relay(driver, job) == "X"
    cancel(driver, "1")
    assert relay(driver, job) == "C"
    cancel(driver, "1")
    assert relay(driver, job) == "K"


# -- A key belongs to its task


@with_mutants("add", "used[1] or ", " or is_taken")
def test_task_keeps_its_form_of_a_key_after_the_other_task_has_left(driver):
    assert driver.verdicts(keyed("1"), keyed("2", "mail")) == ["created", "created"]
    cancel(driver, "1")
    assert driver.verdicts(keyed("3", "mail")) == ["kept"]


@with_mutants("add", " or blocked[1]")
def test_ended_job_blocks_its_key_for_its_own_task_only(driver, worker):
    driver.add(keyed("1", window="60000"))
    driver.take(worker, 0, done(*driver.take(worker)))
    assert driver.verdicts(keyed("2", window="60000")) != ["created"]
    assert driver.verdicts(keyed("3", "mail", window="60000")) == ["created"]


@with_mutants("add", " or used[4]")
def test_job_does_not_follow_a_running_job_of_another_task(driver, worker):
    driver.add(keyed("1", window="p", limits="d"))
    driver.take(worker)
    driver.add(keyed("2", "mail", window="p", limits="d"))
    assert driver.take(worker)


@with_mutants("add", " or used[2]")
def test_job_follows_a_running_one_after_the_other_task_has_left(driver, worker):
    driver.add(keyed("1", when="+3600000"), keyed("2", "mail", window="p", limits="d"))
    assert driver.take(worker)
    cancel(driver, "1")
    driver.add(keyed("3", "mail", window="p", limits="d"))
    assert not driver.take(worker)


@with_mutants("replay", "key, record = key_of_task(q, record, key, now_ms)")
def test_replayed_job_holds_its_key_beside_another_task(driver, worker):
    driver.add(keyed("1"))
    end_attempt(driver, worker, "X")
    driver.add(keyed("2", "mail"))
    run_sync(protocol.replay(driver.io, driver.queue, ["1"]))
    assert driver.add(keyed("3")) == [("kept", "1")]


# -- A job that follows a running one


@with_mutants(
    "add",
    ("code == 'R' and not exists and follows(record)", "false"),
    ("not exists and follows(record)", "not exists"),
    ("code == 'R' and not exists and", "code == 'R' and"),
)
def test_only_a_new_job_with_the_limit_follows_a_running_one(driver, worker):
    driver.add(keyed("1"), make_job("other", "+3600000"))
    driver.take(worker)
    assert driver.verdicts(keyed("2")) == ["running"]
    assert driver.verdicts(keyed("other", limits="d")) == ["running"]
    assert driver.verdicts(keyed("3", limits="d")) == ["created"]


@with_mutants("turn", ("if newer and follows(newer) and", "if false and"))
def test_successor_replaces_a_job_that_fails(driver, worker):
    driver.add(keyed("1", limits="d"))
    [running] = driver.take(worker)
    driver.add(keyed("2", limits="d"))
    claims = driver.take(worker, 10, ack_with(running, "R", HOUR_MS, "failed"))
    assert "2" in [claim.id for claim in claims]


@with_mutants("turn", " and follows(newer)")
def test_job_that_follows_none_leaves_a_retry_alone(driver, worker):
    driver.add(keyed("1", window="p"))
    [running] = driver.take(worker)
    driver.add(keyed("2", window="p"))
    driver.take(worker, 0, ack_with(running, "R", HOUR_MS, "failed"))
    assert driver.client.command("HEXISTS", driver.keys.counts, "1")


@with_mutants("turn", " and task_of(newer) == task_of(record)")
def test_job_of_another_task_leaves_a_retry_alone(driver, worker):
    driver.add(keyed("1", window="p"))
    [running] = driver.take(worker)
    driver.add(keyed("2", "mail", window="p", limits="d"))
    driver.take(worker, 0, ack_with(running, "R", HOUR_MS, "failed"))
    assert driver.client.command("HEXISTS", driver.keys.counts, "1")


@with_mutants("turn", "if verdict == INHERITED_RETRY then verdict = RETRY end")
def test_retry_of_a_previous_process_counts_as_a_failure(driver, worker):
    driver.add(make_job("1"))
    end_attempt(driver, worker, "Y")
    assert (driver.client.command("HGET", driver.keys.counts, "1") or b"").startswith(b"1 ")


def assert_key_is_free_after(remove, driver, worker):
    driver.add(keyed("1", limits="d"))
    end_attempt(driver, worker, "R")
    remove()
    assert not driver.client.command("EXISTS", driver.keys.unique)


ONLY_PENDING = (
    "if window ~= '-' then release_successor",
    "if window == 'p' then release_successor",
)


@with_mutants("cancel", ONLY_PENDING)
def test_cancelled_retry_frees_its_key(driver, worker):
    assert_key_is_free_after(lambda: cancel(driver, "1"), driver, worker)


@with_mutants("purge", ONLY_PENDING)
def test_purged_retry_frees_its_key(driver, worker):
    assert_key_is_free_after(lambda: purge(driver), driver, worker)


# -- Listed jobs


def listed(driver, id):
    record = driver.client.command("HGET", driver.keys.bodies, id)
    scores = (
        driver.client.command("ZSCORE", key, id) for key in (driver.keys.ready, driver.keys.due)
    )
    return id, max(float(score or 0) for score in scores), record_digest(record)


@with_mutants(
    "purge",
    " and redis.sha1hex(record) == digest",
    ("math.floor(score) % PRIORITY_STEP == math.floor(listed_score) % PRIORITY_STEP", "true"),
    ("#ARGV > 3 and {'0', {}} or ", ""),
)
def test_purge_spares_a_new_job_with_a_listed_id(driver):
    driver.add(make_job("1", str(FAR_MS)))
    seen = listed(driver, "1")
    for new in (make_job("1", str(FAR_MS), crashes=1), make_job("1", str(FAR_MS + 1000))):
        cancel(driver, "1")
        driver.add(new)
        assert purge(driver, *seen) == []
    assert purge(driver, *listed(driver, "1")) == [b"1"]


@with_mutants("purge", ("or redis.call('HEXISTS', q.counts, id) == 1)", ")"))
def test_purge_deletes_a_listed_job_that_has_failed_since(driver, worker):
    driver.add(make_job("1"))
    seen = listed(driver, "1")
    end_attempt(driver, worker, "R")
    assert purge(driver, *seen) == [b"1"]


# -- Debounced sends


def debounced(id, task="task", when="+0", **options):
    return keyed(id, task, when, "p", moves=True, **options)


def marked_direct(job):
    """A leading zero before the limit of crashes marks a direct send."""
    return job._replace(record=job.record.replace(b" 5 3 ", b" 5 03 ", 1))


@with_mutants(
    "add",
    ("is_remembered(q, 'm' .. id, now_ms)", "false"),
    ("if remember_ms == '0' then return end", "if kind == 'm' then return end"),
)
def test_send_that_has_moved_a_job_keeps_its_id(driver):
    driver.add(debounced("1"), moved := debounced("2", remember=60))
    cancel(driver, "1")
    assert driver.verdicts(moved) == ["kept"]


@with_mutants(
    "relay",
    ("if superseded then", "if false then"),
    ("(key_of_task(q, record, key, now_ms))", "key"),
    ("remember_id(q, 'm', id, remember_ms, now_ms)\n    else", "else"),
)
def test_older_row_yields_to_the_direct_send_of_its_task(driver):
    driver.add(debounced("1", "mail"), marked_direct(debounced("2")))
    cancel(driver, "1")
    assert relay(driver, row := debounced("row", remember=60), age_ms=60_000) == "K"
    cancel(driver, "2")
    assert driver.verdicts(row) == ["kept"]


@with_mutants("relay", " or redis.call('HEXISTS', q.claims, holder) == 1")
def test_row_does_not_yield_to_a_running_job(driver, worker):
    driver.add(marked_direct(keyed("1", moves=True)))
    driver.take(worker)
    assert relay(driver, keyed("row", moves=True, limits="d"), age_ms=60_000) == "C"


@with_mutants(
    "add",
    ("mode == 'r' and not is_latest_call(q, record, key)", "false"),
    ("if not is_later then", "if false then"),
    ("elseif not redis.call('ZSCORE', q.remembered, 'h' .. entry) then", "else"),
)
def test_held_send_is_repeated_only_while_its_arguments_are_the_latest(client):
    driver = QueueDriver(client, CLOCKED)
    driver.set_clock(1000)  # All sends have the same millisecond.
    driver.add(held := debounced("1", when=str(FAR_MS)), debounced("2", argument=2))
    cancel(driver, "1")
    repeat = held._replace(id="repeat", is_repeat=True)
    assert driver.verdicts(repeat) == ["kept"]
    driver.add(debounced("3"))
    cancel(driver, "3")
    assert driver.verdicts(repeat) == ["created"]


# -- Held jobs


def release(driver, id, until_ms):
    return driver.run(driver.queue.scripts.release(driver.keys.enqueue, (1000, id, until_ms, "+0")))


@with_mutants("release", " and stored_ms >= until_ms", " and stored_ms <= until_ms + SPILL_MS")
def test_release_needs_the_due_time_of_the_hold(driver, worker):
    driver.add(make_job("1", str(FAR_MS)))
    for other_ms in (FAR_MS - 1000, FAR_MS + 1000):
        release(driver, "1", other_ms)
        assert not driver.take(worker)
    release(driver, "1", FAR_MS)
    assert driver.take(worker)


@with_mutants(
    "release",
    " or not (score or redis.call('ZSCORE', q.ready, id))",
    ("not (score or redis.call('ZSCORE', q.ready, id))", "not score"),
)
def test_release_reports_only_a_job_that_has_started(driver, worker):
    driver.add(make_job("1"))
    assert release(driver, "1", FAR_MS) == []
    driver.take(worker)
    assert release(driver, "1", FAR_MS) == [b"1"]


# -- Shared tracebacks


def shared_tracebacks(driver):
    return [name for name in driver.client.command("HKEYS", driver.keys.head) if b"error " in name]


@with_mutants(
    "turn",
    "verdict ~= RETRY or ",
    " or retrying < MAX_TRACEBACKS",
    ("retrying < MAX_TRACEBACKS", "true"),
)
def test_only_retries_beyond_the_limit_share_a_traceback(driver, worker):
    driver.add(*(make_job(f"{number:03}") for number in range(102)))
    *first, dead, last = driver.take(worker, 102)
    driver.take(worker, 0, *(ack_with(claim, "R", HOUR_MS, FAILURE) for claim in first))
    driver.take(worker, 0, ack_with(dead, "X", 0, FAILURE))
    assert not shared_tracebacks(driver)
    driver.take(worker, 0, ack_with(last, "R", HOUR_MS, FAILURE))
    assert shared_tracebacks(driver) == [b"error task KeyError"]


@with_mutants(
    "maintain",
    "any_retrying and ",
    ("at_ms + TRACEBACK_TTL_MS > now_ms", "false"),
    ("at_ms + TRACEBACK_TTL_MS > now_ms", "true"),
    ("or redis.call('HEXISTS', q.counts, id) == 1 and not", "or false and not"),
    (" and not redis.call('ZSCORE', q.dead, id))", ")"),
)
def test_shared_traceback_stays_while_a_retry_may_need_it(driver, worker):
    def remaining():
        run_sync(protocol.maintain(driver.io, driver.queue, 0, None, None))
        return sorted(name.decode().removeprefix("error ") for name in shared_tracebacks(driver))

    for id, verdict in [("dead", "X"), ("retrying", "R")]:
        driver.add(make_job(id))
        end_attempt(driver, worker, verdict)
    for id, at_ms in {"dead": 1, "retrying": 1, "old": 1, "recent": now_ms(driver)}.items():
        driver.client.command("HSET", driver.keys.head, f"error {id}", f"{at_ms}\n{id}\ntask\ntext")
    assert remaining() == ["recent", "retrying"]
    cancel(driver, "retrying")
    assert remaining() == []


# -- The scan of past starts


@with_mutants(
    "unsorted",
    ("scanned_by ~= server", "false"),
    ("scanned_by ~= server", "true"),
    ("page[1] .. ' ' .. server", "page[1] .. ' 0'"),
)
def test_scan_begins_again_only_on_another_server(driver):
    def step(scan):
        command("HSET", keys.rules, "scan", scan)
        driver.run(driver.queue.scripts.unsorted(keys.all, ("a", "v", "", 0, 10, 1000)))
        return command("HGET", keys.rules, "scan").decode()

    keys, command = driver.keys, driver.client.command
    command("ZADD", keys.expiries, *[part for n in range(1800) for part in (1, f"other {n}")])
    step("rates 0 0")  # A scan may see the table while it is being rehashed.
    first = step("rates 0 0")
    cursor = first.split()[1]
    assert first.split()[2] != "0"
    assert step(f"rates {cursor} 123") == first
    assert step(first) != first
