"""Limits that a deployment changes, and bursts of jobs whose limits a worker must compute."""

import functools

import pytest

from fencepost._core.port import run_sync
from fencepost.jobs import ConcurrencyLimit, RateLimit
from fencepost.jobs.limits import stamp_of, task_limits
from fencepost.jobs.protocol import WorkerIdentity
from fencepost.jobs.worker import sorter
from fencepost.testing import DueJobs
from support.explore import mutate
from support.until import until_sync
from support.worlds.jobs import CLOCKED, QueueDriver

HOUR = 3600


def by_host(host, page):
    return host


def release(client, ran=None, **limits):
    def fetch(host: str, page: int):
        ran.append((host, page))

    return client.jobs("x").job(**limits)(fetch)


def start_sorter(driver, task, name="a"):
    worker = sorter.Sorter(driver.io, driver.queue, task.queue.tasks, name)
    run_sync(worker.declare())
    return worker


@pytest.mark.parametrize(
    ("new", "expected"),
    [
        (RateLimit(1, HOUR, key=by_host), 0),
        (RateLimit(3, HOUR, key=by_host), 4),
        (RateLimit(3, HOUR), 1),
        (RateLimit(1, HOUR, key=lambda host, page: page), 3),
        (None, 6),
    ],
    ids=["unchanged", "number", "no key", "other key", "removed"],
)
def test_waiting_jobs_obey_the_new_limit(client, new, expected):
    old = release(client, [], rate_limit=RateLimit(1, HOUR, key=by_host))
    old.queue.add_many([old.after(days=7).message("later", page) for page in range(600)])
    old.queue.add_many([old.message(host, page) for host in "ab" for page in range(4)])
    assert DueJobs(old.queue).run_due() == 2
    assert DueJobs(release(client, [], rate_limit=new).queue).run_due() == expected


@pytest.mark.parametrize("server", ["123", "0"], ids=["another", "unknown"])
def test_scan_of_past_starts_begins_again_on_another_server(client, driver, server):
    keys = driver.queue.keys
    start_sorter(driver, release(client, rate_limit=RateLimit(1, HOUR)))
    starts = [f"r:fetch: {1_000_000 * n}" for n in range(1, 3001)]
    for first in range(0, 3000, 1000):
        pairs = [part for start in starts[first : first + 1000] for part in (1, start)]
        client.command("ZADD", keys.expiries, *pairs)
    cursor, _ = client.command("ZSCAN", keys.expiries, 0, "COUNT", 1500)
    client.command("HSET", keys.rules, "scan", f"rates {int(cursor)} {server}")
    step = driver.queue.scripts.unsorted(keys.all, ("a", "v", "", 0, 10, 1000))
    until_sync(lambda: run_sync(driver.io.run(step)) != [b"SCANNING"])
    assert client.command("ZCOUNT", keys.expiries, 1, 1) == 0


def test_delayed_job_obeys_the_limit_of_the_time_when_it_is_due(client):
    old, ran = release(client, rate_limit=RateLimit(1, HOUR)), []
    old.queue.add_many([old.after(minutes=1).message("a", page) for page in range(5)])
    DueJobs(release(client, ran, rate_limit=RateLimit(3, HOUR)).queue).advance(minutes=2)
    assert sorted(ran) == [("a", 0), ("a", 1), ("a", 2)]


def test_limit_of_a_sender_by_name_remains_if_the_worker_has_none_of_its_kind(client):
    sender = client.jobs("x").task("fetch", rate_limit=RateLimit(2, HOUR))
    sender.queue.add_many([sender.message("a", page) for page in range(5)])
    assert DueJobs(release(client, [], concurrency=1).queue).run_due() == 2
    assert DueJobs(release(client, []).queue).run_due() == 0


def test_older_worker_rules_again_when_the_newer_one_is_gone(client):
    driver, worker = QueueDriver(client, CLOCKED), WorkerIdentity("a")
    driver.set_clock(1000)
    old = start_sorter(driver, task := release(client, concurrency=3))
    driver.set_clock(1001)
    start_sorter(driver, release(client, concurrency=1), "gone")
    driver.add(*[task.message("a", page).new for page in range(5)])
    for now, expected in ((1010, 0), (1012, 3)):
        driver.set_clock(now)
        run_sync(old.declare())
        run_sync(old.sort())
        assert len(driver.take(worker)) == expected


def test_jobs_of_a_task_that_no_worker_has_any_more_can_be_claimed(client):
    driver = QueueDriver(client, CLOCKED)
    driver.set_clock(1000)
    start_sorter(driver, release(client, concurrency=1))
    driver.add(client.jobs("x").task("fetch").message("a", 1).new)
    for now, expected in ((1010, 0), (1700, 1)):
        driver.set_clock(now)
        run_sync(start_sorter(driver, release(client, name="other")).sort())
        assert len(driver.take(WorkerIdentity(str(now)))) == expected


def test_job_whose_key_cannot_be_computed_is_dead_and_delays_no_other(client):
    task = release(client, [], concurrency=ConcurrencyLimit(1, key=lambda host, page: 1 // page))
    sender = client.jobs("x").task("fetch")
    handles = [sender.send("a", 0), sender.send("too few"), sender.send("a", 1)]
    task.queue.worker().run(burst=True)
    assert [handle.status().state for handle in handles] == ["dead", "dead", "done"]


@pytest.mark.parametrize("scouts", [True, False], ids=["scout", "control"])
def test_other_key_is_sorted_before_the_rest_of_a_burst(client, driver, monkeypatch, scouts):
    monkeypatch.setattr(sorter, "SCOUT_JOBS", 20 if scouts else 10**6)
    sender, writes = client.jobs("x").task("fetch"), []
    sender.queue.add_many([sender.message("busy", page) for page in range(2500)])
    other = sender.named("other").send("other", 0)
    worker = start_sorter(driver, release(client, concurrency=ConcurrencyLimit(1, key=by_host)))
    write = worker._write
    monkeypatch.setattr(worker, "_write", lambda args: writes.extend(args[::3]) or write(args))
    run_sync(worker.sort())
    ahead = next(n for n, entry in enumerate(writes) if entry.endswith(other.id.encode()))
    assert ahead == (20 if scouts else 2500)


@pytest.mark.parametrize(
    "mutation",
    [
        None,
        ("unsorted", "key == q.due and barrier_ms()", "nil"),
        ("turn", "redis.call('ZSCORE', q.waiting, unsorted_member(id, due_ms)) or"),
    ],
    ids=["guarded", "not listed", "list ignored"],
)
def test_job_with_limits_waits_for_an_earlier_job_that_was_sent_by_name(client, mutation):
    driver = QueueDriver(client, mutate(CLOCKED, *mutation) if mutation else CLOCKED)
    task = release(client, concurrency=1)
    for now, sender in enumerate((client.jobs("x").task("fetch"), task), 1000):
        driver.set_clock(now)
        driver.add(sender.named(now).message("a", now).new)
    worker = start_sorter(driver, task)
    run_sync(worker._read(b"", only_due=True))  # This ends the scan, and sorts nothing.
    claims = driver.take(WorkerIdentity("a"))
    run_sync(worker.sort())
    claims += driver.take(WorkerIdentity("b"))
    assert [claim.id for claim in claims] == ["1001" if mutation else "1000"]


def test_counter_opens_again_when_a_rollback_makes_its_first_job_current(client):
    driver, task = QueueDriver(client, CLOCKED), release(client, concurrency=1)
    driver.set_clock(1000)
    start_sorter(driver, task)
    driver.add(task.message("a", 0).new)
    run_sync(start_sorter(driver, release(client, concurrency=2), "b")._read(b"", only_due=True))
    assert driver.take(WorkerIdentity("b")) == []
    driver.set_clock(1001)
    run_sync(start_sorter(driver, task, "c").sort())
    assert len(driver.take(WorkerIdentity("c"))) == 1


def test_worker_does_not_poll_again_while_a_scan_moves_the_ready_jobs(client, driver):
    sender = client.jobs("x").task("fetch")
    sender.queue.add_many([sender.message("a", page) for page in range(30)])
    start_sorter(driver, release(client, concurrency=1))
    reply = driver.turn(WorkerIdentity("a"))
    assert (reply.claims, reply.unsorted, reply.wait) == ((), True, None)


@pytest.mark.parametrize(("sizes", "max_body"), [((600_000,) * 3, 1), ((1,) * 3, 32 << 20)])
def test_page_of_unsorted_jobs_is_bounded_by_their_size(client, driver, sizes, max_body):
    sender, task = client.jobs("x", max_body=10**6).task("fetch"), release(client, concurrency=1)
    sender.queue.add_many([sender.message("a" * size, 0) for size in sizes])
    worker = sorter.Sorter(driver.io, driver.queue, task.queue.tasks, "a", max_body)
    run_sync(worker.declare())
    assert len(run_sync(worker._read(b"", only_due=True))) == 2


def test_running_worker_sorts_jobs_that_are_sent_by_name(client):
    task = release(client, ran := [], concurrency=1)
    sender = client.jobs("x").task("fetch")
    with task.queue.worker():
        for page in range(30):
            (sender if page % 3 else task).send("a", page)
        until_sync(lambda: len(ran) == 30)
    assert ran == sorted(ran)


def test_stamp_follows_the_code_of_the_key():
    def stamp(key):
        return stamp_of(task_limits("t", ConcurrencyLimit(1, key=key), None), False)

    def nth(n):
        return lambda *args: args[n]

    def calling(helper):
        return lambda *args: helper(*args)

    keys = [None, by_host, nth(0), nth(1), calling(nth(0)), calling(nth(1))]
    keys += [functools.partial(by_host, "a"), functools.partial(by_host, "b"), str, int]
    assert len(set(map(stamp, keys))) == len(keys)
    assert stamp(nth(1)) == stamp(nth(1))


KEYS = {
    "inner lambda": "def h(x): return x[N]\nkey = lambda xs: [*map(lambda x: h(x), xs)][0]",
    "generator": "def h(x): return x[N]\nkey = lambda xs: ':'.join(h(x) for x in xs)",
    "memoized key": "key = cache(lambda x: x[N])",
    "memoized helper": "h = cache(lambda x: x[N])\nkey = lambda x: h(x)",
    "callable object": "class K:\n def __call__(self, x): return x[N]\nkey = K()",
    "builtin method": "key = '{N}'.format",
    "deep partial": "p = partial(int, base=1N)\ng = lambda: p()\nf = lambda: g()\nkey = lambda: f()",
    "recursive partial": "key = partial(lambda n, x: key(x), N)",
    "repeated function": (
        "fs = [lambda: 'a', lambda: 'b']\n"
        "key = (lambda f, g, h: lambda: f() + g() + h())(*fs, fs[N])"
    ),
}


def stamp_of_source(source, **scope):
    scope |= {"cache": functools.cache, "partial": functools.partial}
    exec(source, scope)
    return stamp_of(task_limits("t", ConcurrencyLimit(1, key=scope["key"]), None), False)


@pytest.mark.parametrize("kind", KEYS)
def test_stamp_follows_every_kind_of_callable(kind):
    first, same, other = (stamp_of_source(KEYS[kind].replace("N", digit)) for digit in "001")
    assert first == same != other


def test_stamp_does_not_evaluate_a_callable_proxy():
    class Proxy:
        def __getattribute__(self, name):
            raise RuntimeError("there is no request")

        def __call__(self):
            pass

    assert stamp_of_source("key = lambda: proxy()", proxy=Proxy())


def test_stamp_follows_the_globals_of_the_key_but_not_its_name():
    def stamp(name, shards):
        scope = {"SHARDS": shards}
        exec(f"def shard(n): return n % SHARDS\ndef {name}(n): return shard(n)", scope)
        return stamp_of(task_limits("t", ConcurrencyLimit(1, key=scope[name]), None), False)

    assert stamp("old", 4) == stamp("new", 4) != stamp("new", 8)
