"""An identical send is a duplicate of a retrying job, and any other send replaces that job."""

import os
import subprocess
import sys
import uuid
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

import msgspec
import pytest
from msgspec.msgpack import Ext
from sqlalchemy import create_engine

from fencepost.jobs import Backoff, outbox, this_job
from fencepost.jobs.encoding.digest import call_digest
from fencepost.jobs.encoding.record import unpack
from fencepost.jobs.scripts import SCRIPTS
from fencepost.jobs.worker.attempts import Attempts
from fencepost.testing import AsyncDueJobs, DueJobs
from support import preloaded
from support.explore import mutate
from support.releases import PREVIOUS_RELEASE, release_env
from support.until import until_sync

EVERY_1000_S = Backoff(1000, factor=1, jitter=0)
NOON = datetime(2030, 1, 1, 12, tzinfo=UTC)
PARIS = NOON.astimezone(ZoneInfo("Europe/Paris"))
TOKYO = NOON.astimezone(ZoneInfo("Asia/Tokyo"))
FORGED = {"call_digest": bytes(16), "offset": 3, "expires": "1"}
EVERY_KIND = [
    *(None, True, -1, 1.5, "", [], {}, NOON, Ext(1, b"x" * 300)),
    *(sign * 2**bits for sign in (1, -1) for bits in (6, 7, 8, 16, 32)),
    *(unit * size for unit in ("\n", b"\n", [0]) for size in (20, 40, 300)),
    *("x" * 70_000, b"x" * 70_000, dict.fromkeys(range(20))),
]


@dataclass
class Card:
    number: int


@dataclass
class Voucher:
    number: int


class Shop:
    """A keyed task that always fails."""

    def __init__(self, client, **options):
        self.queue = client.jobs("q", max_body=2**20)
        self.advance = DueJobs(self.queue).advance
        self.attempts = []
        self.during_attempt = lambda: None

        def credit(
            order, note=None, payment: Card | Voucher | None = None, tags: set[int] | None = None
        ):
            self.attempts.append((this_job().id, this_job().tries))
            self.during_attempt()
            raise OSError("the mail server is busy")

        options = {"backoff": EVERY_1000_S, "key": lambda *_, **__: "credit", **options}
        self.credit = self.queue.job(**options)(credit)

    def retrying(self, *args, **kwargs):
        job = self.credit.send(*args, **kwargs)
        self.advance(0)
        return job


@pytest.mark.parametrize("options", [{}, {"unique": 60}, {"concurrency": 1, "expires": 9000}])
def test_duplicate_keeps_the_id_attempts_and_due_time(client, options):
    shop = Shop(client, retries=2, **options)
    shop.queue.before_send(lambda task, headers: headers.update(trace=uuid.uuid4().hex))
    dead = []
    shop.queue.on_dead(lambda job: dead.append(job.id))
    job = shop.retrying(42)
    for _ in range(2):
        before = job.status()
        duplicates = [shop.credit.send(42), shop.credit.named("other").after(5).send(42)]
        duplicates += shop.queue.add_many([shop.credit.message(42)] * 2)
        assert {(each.id, each.verdict) for each in duplicates} == {(job.id, "kept")}
        assert job.status() == before
        shop.advance(1001)
    assert (shop.attempts, dead) == ([(job.id, tries) for tries in range(3)], [job.id])


def test_control_without_the_comparison_replaces_the_job(client):
    shop = Shop(client)
    scripts = mutate(SCRIPTS, "add", "and not asks_for_new_work and", "and false and")
    shop.queue.binding.context = replace(shop.queue.binding.context, scripts=scripts)
    assert shop.retrying(42).id != shop.credit.send(42).id


async def test_async_duplicate(aclient):
    queue = aclient.jobs("q")
    task = queue.job(name="fail", key=lambda n: "k", backoff=EVERY_1000_S)(lambda n: 1 / n)
    job = await task.send(0)
    await AsyncDueJobs(queue).run_due()
    assert (await task.send(0)).id == job.id


@pytest.mark.parametrize("database_url", ["sqlite"], indirect=True)
def test_duplicate_from_the_outbox(client, database_url):
    shop = Shop(client, expires=1500)
    job = shop.retrying(42)
    shop.advance(900)
    engine = create_engine(database_url)
    outbox.create_tables(engine)
    with engine.begin() as connection:
        outbox.add(connection, shop.credit, 42)
    assert outbox.Relay(client, engine).once() == 1
    engine.dispose()
    shop.advance(hours=2)
    assert shop.attempts == [(job.id, tries) for tries in range(3)]


def call(*args, **kwargs):
    return args, kwargs


@pytest.mark.parametrize(
    ("first", "second", "is_duplicate"),
    [
        (call(1, 2), call(note=2, order=1), True),
        (call(order=1), call(1), True),
        (call({"a": 1, "b": [{"c": 2, "d": 3}]}), call({"b": [{"d": 3, "c": 2}], "a": 1}), True),
        (call(1, tags={0, 8}), call(1, tags={8, 0}), True),
        (call(EVERY_KIND, 1), call(EVERY_KIND, note=1), True),
        (call(1, payment=Voucher(1)), call(payment=Voucher(1), order=1), True),
        (call(EVERY_KIND, 1), call(EVERY_KIND, 2), False),
        (call(1, 2), call(note=1, order=2), False),
        (call(1, 2), call(1), False),
        (call(1), call(1, 2), False),
        (call([1, 2]), call([2, 1]), False),
        (call(1, payment=Voucher(1)), call(1, payment=Card(1)), False),
        (call(NOON), call(TOKYO), False),
        (call(order=PARIS, note=TOKYO), call(note=TOKYO, order=PARIS), True),
        (call(order=PARIS, note=TOKYO), call(note=PARIS, order=TOKYO), False),
        (call({"a": PARIS, "b": TOKYO}), call({"b": PARIS, "a": TOKYO}), False),
        (call({1: "a", 2: "b"}), call({2: "b", 1: "a"}), True),
        (call(FORGED, 1), call(FORGED, note=1), True),
        (call(FORGED, 1), call(FORGED, 2), False),
    ],
)
def test_only_the_same_arguments_are_a_duplicate(client, first, second, is_duplicate):
    shop = Shop(client)
    job = shop.retrying(*first[0], **first[1])
    assert len(shop.attempts) == 1
    assert (shop.credit.send(*second[0], **second[1]).id == job.id) is is_duplicate


def test_processes_compute_the_same_digests(server_url):
    program = f"""
import dataclasses, enum, pydantic
from fencepost import Client
from fencepost.jobs.encoding.record import unpack

NAMES = set("abcdefg")
Channel = enum.Enum("Channel", sorted(NAMES))
Line = dataclasses.make_dataclass("Line", [("sku", str)], frozen=True)
Basket = dataclasses.make_dataclass("Basket", [("channels", set[Channel])])

class Post(pydantic.BaseModel):
    tags: set[str]
    title: str = ""

cases = [
    (set[Channel], set(Channel)),
    (frozenset[Line], frozenset(map(Line, NAMES))),
    (set[str | None], {{*NAMES, None}}),
    (set[frozenset[str]], set(map(frozenset, NAMES))),
    (Basket, Basket(set(Channel))),
    (Post, Post(tags=NAMES)),
    (Post, Post(tags=NAMES, title="x")),
]
queue = Client.from_url({server_url!r}).jobs("q")
for number, (annotation, value) in enumerate(cases):
    def handler(value: annotation): ...
    task = queue.job(name=f"task{{number}}", key=lambda value: "k")(handler)
    print(unpack(task.message(value).new.record).metadata.digest.hex())
"""
    command = [sys.executable, "-c", program]
    environments = [os.environ | {"PYTHONHASHSEED": seed} for seed in "12"]
    first, second = (subprocess.check_output(command, env=env).split() for env in environments)
    assert (first, len(set(first))) == (second, 7)


@pytest.mark.parametrize("is_duplicate", [True, False])
def test_server_does_not_read_the_arguments(client, is_duplicate):
    shop = Shop(client, expires=1500)
    limit = "local steps = 0\nlocal function read_head(text, at)\nsteps = steps + 1\n"
    limit += "if steps > 100 then redis.call('DEL', q.bodies) end"
    scripts = mutate(SCRIPTS, "add", "local function read_head(text, at)", limit, times=2)
    shop.queue.binding.context = replace(shop.queue.binding.context, scripts=scripts)
    rows = [{"id": number, "at": TOKYO} for number in range(200)]
    job = shop.retrying(rows, 1)
    assert (shop.credit.send(rows, 1 if is_duplicate else 2).id == job.id) is is_duplicate
    assert client.command("HEXISTS", shop.queue.binding.context.keys.bodies, job.id)


@pytest.mark.parametrize("digests", [(False, True), (True, False), (False, False)])
@pytest.mark.parametrize("options", [{}, {"expires": 1500}, {"expires": 1500, "concurrency": 1}])
def test_jobs_without_a_digest_are_compared_by_their_bytes(client, digests, options):
    shop = Shop(client, retries=2, **options)
    shop.credit._is_compared = digests[0]
    job = shop.retrying([NOON], 1)
    shop.advance(900)
    shop.credit._is_compared = digests[1]
    assert shop.credit.send([NOON], 1).id == job.id
    shop.advance(hours=2)
    assert shop.attempts == [(job.id, tries) for tries in range(3)]
    for other in (call([TOKYO]), call([NOON], 1), call([NOON], note=1)):
        shop.credit._is_compared = digests[0]
        job = shop.retrying([NOON])
        shop.credit._is_compared = digests[1]
        newer = shop.credit.send(*other[0], **other[1])
        assert newer.id != job.id
        newer.cancel()


def test_sender_without_the_task_sends_a_duplicate(client):
    shop = Shop(client)
    job = shop.retrying(order=42)
    remote = client.jobs("q").task("credit", key=lambda order: "credit")
    assert [remote.send(42).id, remote.send(order=42).id] == [job.id] * 2


def test_another_task_with_the_same_key_and_arguments_replaces_the_job(client):
    shop = Shop(client)
    shop.retrying(42)
    assert shop.queue.task("refund", key=lambda order: "credit").send(42).created


@pytest.mark.parametrize("options", [{"unique": "pending"}, {"debounce": 1, "unique": "running"}])
def test_send_that_asks_for_new_work_replaces_the_job(client, options):
    shop = Shop(client, **options)
    shop.credit.send(42)
    shop.advance(5)
    assert shop.credit.send(42).created


@pytest.mark.parametrize(
    ("first", "second", "attempts"),
    [(1500, 1500, 3), (2500, 200, 3), (1500, 200, 2), (None, 200, 5), (1500, None, 5)],
)
def test_job_gets_the_later_deadline(client, first, second, attempts):
    shop = Shop(client, retries=4)
    (shop.credit.expires(first) if first else shop.credit).send(42)
    shop.advance(900)
    (shop.credit.expires(second) if second else shop.credit).send(42)
    shop.advance(hours=2)
    assert [tries for _, tries in shop.attempts] == list(range(attempts))


def test_job_gets_the_later_of_two_datetimes(client):
    shop = Shop(client)
    job = shop.credit.expires(NOON + timedelta(days=9000)).send(42)
    shop.advance(0)
    for days in (9002, 9001):
        shop.credit.expires(NOON + timedelta(days=days)).send(42)
    record = client.command("HGET", shop.queue.binding.context.keys.bodies, job.id)
    assert b"%d000" % (NOON + timedelta(days=9002)).timestamp() in record


@pytest.mark.parametrize("duplicate", [True, False], ids=["duplicate", "control"])
def test_duplicate_extends_a_stored_retry_whose_expiry_is_a_duration(
    client, monkeypatch, duplicate
):
    shop = Shop(client, expires=60)
    with monkeypatch.context() as patch:
        patch.setattr(Attempts, "fix_deadline", lambda *_: None)
        job = shop.retrying(42)
    job.move(at=datetime.now(UTC) - timedelta(minutes=5))
    if duplicate:
        shop.credit.send(42)
    shop.advance(0)
    assert len(shop.attempts) == 1 + duplicate


def test_duplicate_during_a_retry_extends_the_deadline(client):
    shop = Shop(client, expires=1500)
    job = shop.retrying(42)
    verdicts = []
    shop.during_attempt = lambda: verdicts.append(shop.credit.send(42).verdict)
    shop.advance(1001)
    shop.during_attempt = lambda: None
    shop.advance(hours=2)
    assert (verdicts, shop.attempts) == (["running"], [(job.id, tries) for tries in range(3)])


def test_previous_release_runs_a_job_whose_deadline_was_extended(client, server_url):
    shop = Shop(client, expires=1500)
    job = shop.retrying(42)
    assert shop.credit.expires(9000).send(42).id == job.id
    shop.queue.retry_now()
    program = f"""
from fencepost import Client
with Client.from_url({server_url!r}, namespace={client.namespace!r}) as client:
    queue = client.jobs("q")
    queue.job(name="credit")(lambda order: order)
    queue.worker().run(burst=True)
"""
    preloaded.CLIENT.run(
        [sys.executable, "-c", program], env=release_env(PREVIOUS_RELEASE), check=True
    )
    assert job.result() == 42


def test_duplicate_removes_the_deadline_of_a_stored_job_without_argument_names(client):
    shop = Shop(client)
    job = shop.retrying(42)
    bodies = shop.queue.binding.context.keys.bodies
    stored = (  # 1.5.0 stored this for a retry. Only the time has been moved.
        b"1 20000 5 3 r credit 600000\n\x94\xa6credit\x91*\x80\x84"
        b"\xabcall_digest\xc4\x10\xabh\xac\xd7]\x82\xf5\xef\xc8X\xa5\xf2\xd6\xbb\xa6j"
        b"\xa6offset\x0b\xa7expires\xad9799443943074\xa5fixed\xc3"
    )
    client.command("HSET", bodies, job.id, stored)
    shop.during_attempt = lambda: shop.credit.send(42)
    shop.queue.retry_now()
    shop.advance(0)
    assert shop.attempts == [(job.id, 0), (job.id, 1)]
    assert unpack(client.command("HGET", bodies, job.id)).metadata.expires == ""


def test_duplicate_removes_the_deadline_of_a_job_of_the_previous_release(client, server_url):
    program = f"""
from fencepost import Client
from fencepost.jobs import Backoff
with Client.from_url({server_url!r}, namespace={client.namespace!r}) as client:
    queue = client.jobs("q")
    task = queue.job(name="credit", key=lambda order: "credit", backoff=Backoff(1000))(lambda order: 1 / 0)
    print(task.expires(9000).send(42).id)
    queue.worker().run(burst=True)
"""
    command = [sys.executable, "-c", program]
    id = preloaded.CLIENT.check_output(
        command, env=release_env(PREVIOUS_RELEASE), text=True
    ).strip()
    shop = Shop(client)
    shop.during_attempt = lambda: shop.credit.send(42)
    shop.queue.retry_now()
    shop.advance(0)
    record = client.command("HGET", shop.queue.binding.context.keys.bodies, id)
    assert (shop.attempts, unpack(record).metadata.expires) == ([(id, 1)], "")


def test_scheduled_run_replaces_an_identical_job(client):
    queue = client.jobs("q")
    report = queue.every(1, name="report", backoff=EVERY_1000_S)(lambda: 1 / 0)
    job = report.send()
    with queue.worker():
        until_sync(lambda: job.status().state == "cancelled")


def test_structs_with_one_name_and_different_tags_are_different_arguments():
    def digest_of(tag):
        event = msgspec.defstruct("Event", ["user"], tag=tag)
        return call_digest(["task", [event(7)], {}], is_simple=False)

    assert digest_of("granted") == digest_of("granted") != digest_of("revoked")
