"""What release 2.0.0 added to the stored data of caches, likes, jobs, locks and Django's cache."""

import contextlib
import re
from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal

import msgspec
import sqlalchemy as sa
from django.conf import settings
from sqlalchemy.orm import Session

from fencepost.cache import Codec
from fencepost.integrations.django import FencepostCache
from fencepost.likes import LikeOptions, SqlLikes
from fencepost.testing import DueJobs
from support.until import until_sync
from support.values import describe


@dataclass
class Line:
    price: Decimal
    day: date


TABLE = [{"price": Decimal(f"{n}.50"), "day": date(2027, 1, n), "ids": (n, 2)} for n in range(1, 9)]
VALUES = {"table": TABLE, "set": {1, 2}, "total": Decimal("1.50")}
LINES = [Line(row["price"], row["day"]) for row in TABLE]
RECEIPT = (Decimal("1.50"), datetime(2027, 1, 1, tzinfo=UTC))
DJANGO_VALUE = {"text": "é" * 9000}
metadata = sa.MetaData()
songs = sa.Table("songs", metadata, sa.Column("id", sa.Integer, primary_key=True))
fans = sa.Table(
    "fans",
    metadata,
    sa.Column("song", sa.ForeignKey(songs.c.id), primary_key=True),
    sa.Column("user_id", sa.Integer, primary_key=True),
)
votes = sa.Table(
    "votes",
    metadata,
    sa.Column("song", sa.ForeignKey(songs.c.id), primary_key=True),
    sa.Column("user_id", sa.Integer, primary_key=True),
    sa.Column("kind", sa.Integer, nullable=False),
)
log = sa.Table("log", metadata, sa.Column("line", sa.String(20)))


def miss():
    raise AssertionError("a stored entry was not read")


class Feature:
    """Each ``check`` first asserts that the fixture has the format, and then reads it."""

    def __init__(self, client, engine, ttl=3600):
        self.client = client
        self.engine = engine
        self.ttl = ttl
        metadata.create_all(engine)

    def keys(self, pattern):
        return self.client.command("KEYS", pattern)

    def entries(self, cache):
        """Return the stored entries of a cache."""
        found = [self.client.command("MGET", key)[0] for key in self.keys(f"*:{cache}:*")]
        return [raw for raw in found if raw and raw.startswith((b"F1", b"F2"))]

    def headers(self, cache):
        """Return each entry's header as a list, independently of the library's reader."""
        packed = [raw[60 : 60 + int(raw[56:60], 16)] for raw in self.entries(cache)]
        return list(map(msgspec.msgpack.decode, packed))


class TypedValues(Feature):
    """Values by column, also compressed, and a pending value that keeps its types."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        options = {"ttl": self.ttl, "beta": 0}
        self.caches = [
            self.client.cache("columns", **options),
            self.client.cache("zipped", codec=Codec(zstd_above=1), **options),
        ]
        self.saved = []
        carts = self.client.cache("carts", shards=1, on_down="raise", **options)
        self.writer = carts.behind(self.saved.extend, gate=None, auto_flush=False)

    def populate(self):
        for cache in self.caches:
            for key, value in VALUES.items():
                cache.set(key, value)
        self.caches[0].set("lines", LINES)
        self.writer.set("cart", TABLE)

    def check(self):
        formats = [{each[5] for each in self.headers(name)} for name in ("columns", "carts")]
        assert formats == [{"c"}, {"x"}]
        assert "C" in {header[5] for header in self.headers("zipped")}
        for cache in self.caches:
            for key, value in VALUES.items():
                assert describe(cache.get(key, miss)) == describe(value)
        assert self.caches[0].get("lines", miss) == LINES
        assert self.writer.drain(60) == 0
        assert [describe(entry.value) for entry in self.saved] == [describe(TABLE)]


class Headers(Feature):
    """Entries whose header names a call, the database of a write, or a borrowed session."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.cache = self.client.cache("sales", ttl=self.ttl, beta=0)

        @self.cache.cached("total:{query}")
        def total(query: frozendict | dict) -> int:
            return query["size"]

        self.total = total

    def _save(self, value):
        with self.engine.begin() as connection:
            connection.execute(log.insert().values(line=value))

    def populate(self):
        self.total(frozendict(size=1, city="Oslo"))
        self.cache.set(self.total.key(frozendict(size=2, city="Oslo")), 20)
        self.cache.write_through("saved", "written", self._save)
        with Session(self.engine) as session:
            self.cache.get("borrowed", lambda: session.scalar(sa.select(49)))

    def check(self):
        assert sorted(raw[:2] for raw in self.entries("sales")) == [b"F1", b"F1", b"F1", b"F2"]
        headers = {header[0]: header for header in self.headers("sales")}
        assert headers["saved"][8].startswith(b"s")
        assert headers["borrowed"][9] is True
        assert self.cache.get("saved", miss) == "written"
        assert self.cache.get("borrowed", miss) == 49
        assert self.cache.get(self.total.key({"city": "Oslo", "size": 2}), miss) == 20
        assert self.total({"city": "Oslo", "size": 1}) == 1  # This may be a miss.


class PendingClicks(Feature):
    """Journal entries with no, one and two zeros before their sequence number."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        options = LikeOptions(
            shards=1, ttl=self.ttl, max_age=self.ttl, auto_flush=False, load_timeout=60
        )
        columns = {"item": songs.c.id, "count": None, "liked_at": None}
        like_store = SqlLikes(self.engine, likes=fans, **columns)
        vote_store = SqlLikes(self.engine, likes=votes, kind="kind", kinds=[1, -1], **columns)
        like_store.create_tables()
        vote_store.create_tables()
        self.likes = self.client.likes("fans", store=like_store, options=options)
        self.votes = self.client.reactions("votes", store=vote_store, options=options)

    def populate(self):
        with self.engine.begin() as connection:
            connection.execute(songs.insert().values(id=1))
            connection.execute(fans.insert().values([(1, 1), (1, 4)]))
            connection.execute(votes.insert().values([(1, 1, 1), (1, 4, 1)]))
        self.likes.like(1, 1)  # This repeats a saved like.
        self.likes.like(1, 2)
        for liked in (True, False, True):
            self.likes.set(1, 3, liked=liked)
        for liked in (False, True, False):
            self.likes.set(1, 4, liked=liked)
        for user, kind in ((1, 1), (2, 1), (3, 1), (3, -1), (4, -1)):
            self.votes.react(1, user, kind)
        self.votes.unreact(1, 4)

    def check(self):
        for name in ("fans", "votes"):
            [journal] = self.keys(f"*:{name}:*}}:P:*")
            entries = b" ".join(self.client.command("HVALS", journal))
            assert set(re.findall(rb"\.(0*)[1-9]", entries)) == {b"", b"0", b"00"}, entries
        assert [self.likes.status(1, user).liked for user in (1, 2, 3, 4)] == [True] * 3 + [False]
        assert self.votes.status(1, 3).counts == {1: 2, -1: 1}
        assert (self.likes.drain(60), self.votes.drain(60)) == (0, 0)
        with self.engine.connect() as connection:
            assert sorted(connection.execute(fans.select())) == [(1, 1), (1, 2), (1, 3)]
            assert sorted(connection.execute(votes.select())) == [(1, 1, 1), (1, 2, 1), (1, 3, -1)]
        assert not self.likes.audit().differences
        assert not self.votes.audit().differences


class Jobs(Feature):
    """Names of arguments, an exact result, keys per task, and the id of a send that joined a job."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.ran = []
        self.queue = self.client.jobs("billing")

        @self.queue.job(name="invoice", key=str, unique=self.ttl, result_ttl=self.ttl)
        def invoice(order: int) -> tuple[Decimal, datetime] | str:
            return RECEIPT

        def declare(name, **options):
            return self.queue.job(name=name, **options)(lambda text: self.ran.append((name, text)))

        self.invoice = invoice
        self.mail = declare("mail", key=str)
        self.fax = declare("fax", key=str)
        self.digest = declare("digest", key=lambda text: "digest", debounce=0.001)

    def _send_invoice(self):
        return self.invoice.named("invoice", remember=self.ttl).send(7)

    def _send_digest(self, text):
        return self.digest.named(text, remember=self.ttl).send(text)

    def populate(self):
        self._send_invoice()
        DueJobs(self.queue).run_due()
        self.queue.job(name="transfer")(lambda source, target: None).send("ann", "bob")
        self.mail.send("8")
        self.fax.send("8")
        self._send_digest("early")
        self._send_digest("late")

    def check(self):
        [keys] = self.keys("*:billing}:u")
        assert sum(b"~" in key for key in self.client.command("HKEYS", keys)) == 1
        assert describe(self._send_invoice().result()) == describe(RECEIPT)
        assert self.invoice.send(7).verdict == "recent"
        assert [task.send("8").verdict for task in (self.mail, self.fax)] == ["kept", "kept"]
        assert self.mail.send("7").created  # The finished invoice blocks only its own task.

        @self.queue.job(name="transfer")
        def transfer(target, source):  # A deploy has swapped the parameters.
            self.ran.append(("transfer", f"{source} to {target}"))

        DueJobs(self.queue).advance(seconds=60)
        assert not self._send_digest("late").created
        assert sorted(self.ran) == [
            ("digest", "late"),
            ("fax", "8"),
            ("mail", "7"),
            ("mail", "8"),
            ("transfer", "ann to bob"),
        ]


class KeptLock(Feature):
    """A lock that waits for its holder's commit."""

    @contextlib.contextmanager
    def held(self):
        lock = self.client.lock("ledger", owner="billing", ttl=self.ttl)
        with self.engine.connect() as connection:
            with lock:
                connection.execute(log.insert().values(line="uncommitted"))
            until_sync(lambda: lock.locked_by().owner != "billing")  # A renewal stores the suffix.
            yield

    def check(self):
        lock = self.client.lock("ledger")
        holder = lock.locked_by()
        assert holder.owner == "billing (until its transaction ends)"
        assert lock.try_acquire() is None
        assert lock.force_release()
        with lock as lease:
            assert lease.fence > holder.fence


FEATURES = (TypedValues, Headers, PendingClicks, Jobs, KeptLock)


def django_cache(url):
    if not settings.configured:
        settings.configure(SECRET_KEY="compatibility")
    return FencepostCache(url, {"OPTIONS": {"timeout": 30, "COMPRESSOR": "zstd"}})


def check_django(url):
    """Read a value that names ``compression.zstd``. Django's settings need a process of their own."""
    assert django_cache(url).get("compressed") == DJANGO_VALUE
