"""Every feature works on every supported server, with only the documented ACL permissions."""

from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
import redis

from fencepost import AsyncClient, Client, FenceRefused, Quorum
from fencepost._core.keys import job_keys
from fencepost.cache import NearOptions
from fencepost.hotkeys import HotKeysOptions
from fencepost.likes import SqlLikes
from fencepost.sql.gate import SqlGate
from fencepost.testing import AsyncDueJobs
from support.require import require
from support.servers.valkey import MATRIX, ServerProcess, find_binary
from support.until import until_sync
from support.worlds.likes import TABLES, add_item, count_of, open_database, rows_of

ACL = "~{fp:* ~{fp}:* resetchannels &{fp:* +@all -@dangerous +info +client|tracking +client|id"


@pytest.fixture(scope="module", params=MATRIX)
def binary(request):
    require(request.param, find_binary(request.param) is not None)
    return request.param


@pytest.fixture
def url(binary):
    with ServerProcess(binary) as server, redis.Redis.from_url(server.url) as admin:
        assert admin.info()["redis_version"].startswith(binary.partition("-")[2])
        admin.execute_command("ACL", "SETUSER", "app", "on", ">secret", *ACL.split())
        yield server.url.replace("://", "://app:secret@")


@pytest.fixture
def client(url):
    with Client.from_url(url, timeout=30) as client:
        yield client


@pytest.fixture
def engine(tmp_path):
    engine = open_database(tmp_path / "app.db")
    yield engine
    engine.dispose()


def test_cache(client):
    cache = client.cache("prices", ttl=600, beta=0)
    assert [cache.get("tea", lambda n=n: n, tags=["shop"]) for n in (1, 2)] == [1, 1]
    cache.invalidate_tags("shop")
    assert cache.get("tea", lambda: 3, tags=["shop"]) == 3
    cache.invalidate("tea")
    cache.set("milk", 4)
    assert cache.get_many(["tea", "milk"], lambda keys: dict.fromkeys(keys, 5)) == {
        "tea": 5,
        "milk": 4,
    }


def test_soft_invalidation_of_a_tag(client):
    cache = client.cache("pages", ttl=600, stale=600)
    cache.set("home", 1, tags=["site"])
    cache.invalidate_tags("site", hard=False)
    assert cache.peek("home").status == "stale"


def test_near_cache(client, url):
    near = client.cache("prices", ttl=600, near=NearOptions(ttl=300))
    until_sync(lambda: near.get("tea", lambda: 1) == 1 and near.stats()["near"]["entries"] > 0)
    with Client.from_url(url, timeout=30) as other:
        other.cache("prices", ttl=600).set("tea", 2)
    until_sync(lambda: near.get("tea", lambda: 0) == 2)


def test_likes_and_write_behind(client, engine):
    likes = client.likes("posts", store=SqlLikes(engine, **TABLES))
    add_item(engine, 1, "ann")
    assert likes.unlike(1, "ann").count == 0
    assert likes.like(1, "bob").count == 1
    assert likes.drain() == 0
    assert (rows_of(engine, 1), count_of(engine, 1)) == ({"bob"}, 1)
    assert likes.audit().differences == ()

    gate, saved = SqlGate(engine), []

    def save(batch):
        with engine.begin() as connection:
            saved.extend(entry.value for entry in gate.admit(connection, batch))

    gate.create_tables()
    writes = client.cache("stock", shards=1, on_down="raise").behind(save, gate=gate)
    writes.set("tea", 1)
    writes.set("tea", 2)
    writes.drain()
    assert saved == [2]


def test_locks(client):
    with client.lock("report") as old, ThreadPoolExecutor(1) as pool:
        assert pool.submit(client.lock("report").try_acquire).result() is None
    with client.lock("report") as new:
        assert new.fence > old.fence
        client.fenced_set("{fp:report}", "new", new)
        with pytest.raises(FenceRefused):
            client.fenced_set(
                "{fp:report}", "old", SimpleNamespace(fence=old.fence, token=old.token)
            )
    semaphore, rwlock = client.semaphore("slots", permits=1), client.rwlock("document")
    with semaphore, rwlock.read(), ThreadPoolExecutor(1) as pool:
        assert pool.submit(semaphore.try_acquire).result() is None
        assert pool.submit(rwlock.write().try_acquire).result() is None


async def test_jobs_on_the_async_client(url):
    async with AsyncClient.from_url(url, timeout=30) as client:
        queue, ran = client.jobs("mail"), []

        @queue.job(name="send", retries=0)
        async def send(text: str) -> None:
            assert text != "bad"
            ran.append(text)

        await send.send("now")
        await send.send("bad")
        await send.after(hours=1).send("later")
        await queue.worker().run(burst=True)
        assert ran == ["now"]
        await AsyncDueJobs(queue).advance(hours=25)
        assert ran == ["now", "later"]
        assert len(await queue.dead.list()) == 1


def test_cron(client):
    queue, ran = client.jobs("calendar"), []

    @queue.cron("0 * * * *", name="hourly", tz="UTC")
    def hourly() -> None:
        ran.append("hourly")

    queue.worker().run(burst=True)
    # Move the schedule's last occurrence back, as if no worker had run for two hours.
    key = job_keys("fp", "calendar").schedules
    for schedule in client.command("ZRANGE", key, 0, -1):
        client.command("ZINCRBY", key, -7_200_000, schedule)
    queue.worker().run(burst=True)
    assert ran


def test_election(client):
    election, leaders = client.election("feed", identity="web-1"), []

    def lead(term):
        leaders.append(next(election.observe()).identity)
        election.stop()

    election.run(lead)
    assert leaders == ["web-1"]
    until_sync(lambda: next(election.observe()) is None)


def test_hot_keys(client):
    client.hotkeys.start(HotKeysOptions(every=1, interval=0.1, enter=10, leave=5))
    cache, hot = client.cache("prices"), []

    def read_until_hot():
        cache.get("tea", lambda: 1)
        hot.extend(client.hotkeys.hot())
        return hot

    until_sync(read_until_hot)
    assert hot[0].name == "cache:prices:tea"


def test_quorum_lock_survives_one_failure(binary, url):
    with (
        ServerProcess(binary) as second,
        ServerProcess(binary) as third,
        Quorum.from_urls([url, second.url, third.url], timeout=5) as quorum,
    ):
        quorum.init()
        with quorum.lock("report", ttl=30) as before:
            pass
        third.kill()
        with quorum.lock("report", ttl=30) as after:
            assert after.fence > before.fence
