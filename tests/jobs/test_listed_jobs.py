"""Running and cancelling exactly the retrying jobs that a search has listed."""

import pytest

from fencepost import Client
from fencepost._core.port import run_sync
from fencepost.jobs import protocol
from fencepost.jobs.protocol import MAX_BATCH, WorkerIdentity, cancel_listed, run_listed
from fencepost.jobs.scripts import SCRIPTS
from fencepost.jobs.search import WAITING, Search
from fencepost.jobs.selection import Selection
from support.explore import mutate
from support.worlds.jobs import QueueDriver, ack_with, make_job, make_record

HOUR_MS = 3_600_000
ACTIONS = pytest.mark.parametrize("action", [run_listed, cancel_listed])


class Incident(QueueDriver):
    def __init__(self, client, scripts=SCRIPTS):
        super().__init__(client, scripts)
        self.worker = WorkerIdentity("w:1")

    def attempt(self, verdict="R", delay_ms=HOUR_MS, reason="TimeoutError"):
        """End one attempt of each ready job."""
        while claims := self.take(self.worker, MAX_BATCH):
            self.turn(self.worker, 0, *[ack_with(job, verdict, delay_ms, reason) for job in claims])
            if not delay_ms:
                break

    def listed(self):
        search = Search(self.io, self.queue, WAITING, Selection(), failed_only=True)
        return {job.summary.id: job.version for job in run_sync(search.find(9999))[0]}

    def act(self, action, versions):
        return run_sync(action(self.io, self.queue, versions))

    def start(self):
        run_sync(protocol.move(self.io, self.queue, "a", "+0"))
        [claim] = self.take(self.worker)
        return claim

    def end(self, verdict, reason="TimeoutError"):
        self.turn(self.worker, 0, ack_with(self.start(), verdict, 2 * HOUR_MS, reason))

    def die_and_fail_again(self):
        self.end("X")
        run_sync(protocol.replay(self.io, self.queue, ["a"]))
        self.end("R")

    def replace(self):
        self.client.command("HSET", self.keys.bodies, "a", make_record(lease=21))


def test_retrying_jobs_are_the_waiting_ones_whose_last_attempt_failed(client):
    queue = Incident(client)
    for id, verdict in [("failed", "R"), ("crashed", "K"), ("dead", "X")]:
        queue.add(make_job(id))
        queue.attempt(verdict)
    queue.add(make_job("a"))
    queue.attempt()
    queue.end("S", "snoozed")
    queue.add(make_job("running"))
    queue.attempt(delay_ms=0)
    queue.take(queue.worker)
    queue.add(make_job("ready"))
    queue.attempt(delay_ms=0)
    queue.add(make_job("new"), make_job("planned", f"+{HOUR_MS}"))
    assert queue.listed().keys() == {"failed", "crashed", "ready"}
    assert run_sync(protocol.retry_now(queue.io, queue.queue)) == 2
    assert (queue.state("a"), queue.state("planned")) == ("due", "due")


def test_cancelling_spares_hooks_and_jobs_that_have_never_run(client):
    queue = Incident(client)

    def found(task=None, **options):
        search = Search(queue.io, queue.queue, WAITING, Selection(task), True, **options)
        return {job.summary.id for job in run_sync(search.find(9))[0]}

    client.jobs("x").task("fencepost.on_dead.1").named("hook").send()
    queue.add(make_job("failed"))
    queue.attempt()
    queue.add(make_job("deferred"))
    queue.attempt("U")
    assert found() == {"hook", "failed", "deferred"}
    assert found(to_cancel=True) == {"failed"}
    assert found("fencepost.on_dead.1", to_cancel=True) == {"hook"}


CHANGES = {
    "started": Incident.start,
    "died": lambda queue: queue.end("X"),
    "finished": lambda queue: queue.end("D"),
    "failed again": lambda queue: queue.end("R"),
    "snoozed": lambda queue: queue.end("S", "snoozed"),
    "failed after a replay": Incident.die_and_fail_again,
    "replaced": Incident.replace,
}


@ACTIONS
@pytest.mark.parametrize("change", CHANGES)
def test_job_that_has_changed_is_left_alone(client, action, change):
    queue = Incident(client)
    queue.add(make_job("a"), make_job("b"))
    queue.attempt()
    versions = queue.listed()
    CHANGES[change](queue)
    before = queue.status("a")
    assert queue.act(action, versions) == 1
    assert queue.status("a") == before
    assert queue.state("b") == ("ready" if action is run_listed else "cancelled")


def test_running_needs_the_version_check(client):
    check = "job_version(q, id, record) == ARGV[i + 1]"
    queue = Incident(client, mutate(SCRIPTS, "run_listed", check, "record"))
    queue.add(make_job("a"))
    queue.attempt()
    versions = queue.listed()
    queue.end("S", "snoozed")
    assert (queue.act(run_listed, versions), queue.state("a")) == (1, "ready")


@ACTIONS
def test_job_keeps_its_version_when_it_becomes_ready(client, action):
    queue = Incident(client)
    queue.add(make_job("a", priority=7))
    queue.attempt()
    queue.make_due("a")
    versions = queue.listed()
    queue.add(make_job("urgent", priority=1))
    queue.take(queue.worker, 1)
    assert client.command("ZSCORE", queue.keys.ready, "a") is not None
    queue.add(make_job("later", priority=7))
    assert queue.act(action, versions) == 1
    expected = ["a", "later"] if action is run_listed else ["later"]
    assert [claim.id for claim in queue.take(queue.worker)] == expected


def test_run_jobs_wake_a_worker_and_obey_their_limit(client):
    queue = Incident(client)
    queue.add(*[make_job(id, limits="c:task::1:0") for id in "ab"])
    queue.attempt()
    client.command("DEL", queue.keys.wake)
    assert (queue.act(run_listed, queue.listed()), queue.tokens()) == (2, 1)
    assert len(queue.take(queue.worker)) == 1


def test_cancelled_jobs_leave_no_key_limit_or_count_behind(client):
    queue = Incident(client)
    queue.add(make_job("limited", limits="c:task::1:0", result_ttl=0))
    queue.add(make_job("unique", window="r", key="k", result_ttl=0))
    queue.attempt()
    assert queue.act(cancel_listed, queue.listed()) == 2
    assert queue.remaining_keys() == set()


@ACTIONS
def test_more_jobs_than_fit_in_a_request(client, action):
    queue = Incident(client)
    queue.add(*[make_job(f"j{number}") for number in range(MAX_BATCH + 1)])
    queue.attempt()
    versions = queue.listed()
    assert queue.act(action, dict.fromkeys(versions, "")) == 0
    assert [queue.act(action, versions) for _ in range(2)] == [MAX_BATCH + 1, 0]


def test_listed_jobs_are_run_and_cancelled_on_a_cluster(cluster, namespace):
    with Client.from_url(cluster.url, namespace=namespace) as client:
        queue = Incident(client)
        queue.add(make_job("a"), make_job("b"))
        queue.attempt()
        assert queue.act(run_listed, queue.listed()) == 2
        assert queue.act(cancel_listed, queue.listed()) == 2
