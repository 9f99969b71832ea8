"""What release 2.1.0 added to the stored data of caches, jobs and ``once()``."""

from collections import defaultdict
from datetime import datetime
from decimal import Decimal
from uuid import UUID

import pytz
import sqlalchemy as sa
from dateutil.parser import isoparse

from compat.application_2_0 import Feature, miss
from fencepost.jobs import Backoff, ConcurrencyLimit
from fencepost.operations.jobs import read_job
from fencepost.operations.queues import queue_context
from fencepost.port import run_sync
from fencepost.sql import guards
from fencepost.testing import DueJobs
from support.values import describe

MISSING = sentinel("MISSING")
NAMED_VALUES = {
    "dateutil": isoparse("2027-01-08T10:00:00+02:00"),
    "pytz": pytz.timezone("Europe/Oslo").localize(datetime.fromisoformat("2027-07-01")),
    "frozendict": frozendict(a=1),
    "sentinel": MISSING,
}
LONG_KEY = "long " * 100
UNANNOTATED = (Decimal("1.50"), UUID(int=7))


class NamedValues(Feature):
    """Values that are rebuilt from a name, and a row with an unlabelled column."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.cache = self.client.cache("named", ttl=self.ttl, beta=0)

    def populate(self):
        self.cache.set_many(NAMED_VALUES)
        self.cache.set("defaultdict", defaultdict(lambda: 7, a=1))
        with self.engine.connect() as connection:
            query = sa.select(sa.literal(1) + 1, sa.literal("tea").label("name"))
            self.cache.set("row", connection.execute(query).one())

    def check(self):
        assert {header[5] for header in self.headers("named")} == {"c"}
        for key, value in NAMED_VALUES.items():
            assert describe(self.cache.get(key, miss)) == describe(value)
        counts = self.cache.get("defaultdict", miss)
        assert (counts["a"], counts["b"]) == (1, 7)
        row = self.cache.get("row", miss)
        assert (row, row.name) == ((2, "tea"), "tea")


class FunctionNames(Feature):
    """A written value whose header names its function, beside a value of no function."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.cache = self.client.cache("offers", ttl=self.ttl, beta=0)

        @self.cache.cached(lambda product: f"offer:{product}")
        def offer(product: int) -> int:
            return 0

        self.offer = offer

    def populate(self):
        self.cache.set(self.offer.key(7), 49)
        self.cache.set("banner", "sale")

    def check(self):
        assert [header[0] for header in self.headers("offers") if header[10]] == ["offer:7"]
        assert self.offer(7) == 49
        self.offer.clear()
        assert (self.offer(7), self.cache.get("banner", miss)) == (0, "sale")


class Jobs(Feature):
    """A hashed key, arguments without annotations, a limit's stamp, and a held debounced send."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.ran = []
        self.queue = self.client.jobs("imports")

        def declare(name, **options):
            return self.queue.job(name=name, **options)(lambda value: self.ran.append(value))

        self.keyed = declare("keyed", key=str)
        self.plain = declare("plain")
        self.limited = declare("limited", concurrency=ConcurrencyLimit(1, key=lambda value: "site"))
        self.debounced = declare("debounced", key=lambda value: "digest", debounce=0.001)

    def populate(self):
        self.keyed.send(LONG_KEY)
        self.plain.send(UNANNOTATED)
        self.limited.send("page 1")
        self.limited.send("page 2")
        with self.engine.begin() as connection:
            connection.exec_driver_sql("INSERT INTO log VALUES ('held')")
            self.debounced.send("held")

    def check(self):
        [keys] = self.keys("*:imports}:u")
        assert any(key.startswith(b"long") for key in self.client.command("HKEYS", keys))
        assert all(len(key) < len(LONG_KEY) for key in self.client.command("HKEYS", keys))
        assert self.keyed.send(LONG_KEY).verdict == "kept"
        self.limited.send("page 3")
        DueJobs(self.queue).advance(seconds=60)
        pages = [value for value in self.ran if "page" in value]
        assert pages == ["page 1", "page 2", "page 3"]
        others = [value for value in self.ran if value not in pages]
        assert sorted(map(repr, others)) == sorted(map(repr, [LONG_KEY, UNANNOTATED, "held"]))


class SharedTraceback(Feature):
    """More retrying jobs than keep a traceback of their own."""

    COUNT = 102

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.error = None
        self.queue = self.client.jobs("uploads")

        @self.queue.job(name="upload", backoff=Backoff(self.ttl, cap=self.ttl, jitter=0))
        def upload() -> None:
            if self.error:
                raise self.error("no such bucket")

        self.upload = upload

    def populate(self):
        for number in range(self.COUNT):  # The last error is the queue's latest.
            self.error = OSError if number < self.COUNT - 1 else KeyError
            self.upload.named(f"job{number}").send()
            DueJobs(self.queue).run_due()

    def check(self):
        context = queue_context(self.client, "uploads")
        assert self.client.command("HEXISTS", context.keys.head, "error upload OSError")
        report = run_sync(read_job(self.client.port, context, "job100"))
        assert "OSError: no such bucket" in report.similar_failure.traceback
        self.queue.retry_now()
        assert DueJobs(self.queue).run_due() == self.COUNT


FEATURES = (NamedValues, FunctionNames, Jobs, SharedTraceback)


class Tenants(Feature):
    """One key of ``once()`` in two PostgreSQL schemas. A restore has changed their OIDs."""

    SCHEMAS = ("acme", "globex")

    def populate(self):
        guards.create_tables(self.engine)
        with self.engine.begin() as connection:
            for schema in self.SCHEMAS:
                connection.exec_driver_sql(f"CREATE SCHEMA {schema}")
                connection.exec_driver_sql(f"CREATE TABLE {schema}.orders (id int)")
        for schema in self.SCHEMAS:
            assert self._charge(schema).first

    def _charge(self, schema):
        with self.engine.begin() as connection:
            connection.exec_driver_sql(f"SET LOCAL search_path = {schema}, public")
            if claim := guards.once(connection, "charge:42"):
                guards.keep_result(connection, "charge:42", schema)
            return claim

    def check(self):
        with self.engine.connect() as connection:
            keys = connection.scalars(sa.select(guards.done.c.key)).all()
        assert sum(key.startswith("fencepost:in:") for key in keys) == len(self.SCHEMAS)
        for schema in self.SCHEMAS:
            assert self._charge(schema) == guards.Once(False, schema)
