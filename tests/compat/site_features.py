"""An application with a cache, write-behind, jobs and locks. It also runs on the last release."""

import contextlib
import inspect
import types
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal

import sqlalchemy as sa

import fencepost
from compat.calls import answer_calls
from compat.prices import PRICES, Price, greeting, price
from fencepost import Client
from fencepost.jobs import Backoff, ConcurrencyLimit, outbox
from fencepost.sql.gate import SqlGate
from support.until import until_sync


@dataclass
class Cart:
    lines: dict


LINES = {"total": Decimal("1.50"), "ids": (1, 2)}


class Site:
    def __init__(self):
        self.stack = contextlib.ExitStack()

    def version(self):
        return fencepost.__version__

    def open(self, url, namespace, database):
        self.engine = sa.create_engine(database)
        self.stack.callback(self.engine.dispose)
        client = Client.from_url(url, namespace=namespace, timeout=60)
        self.client = self.stack.enter_context(client)
        self.leases, self.sent, self.source = [], [], None
        self.gate = SqlGate(self.engine)
        self.gate.create_tables()
        outbox.create_tables(self.engine)

        self.cached_price = client.cache("prices", beta=0).cached()(price)
        self.offers = client.cache("offers", beta=0)
        has_ignore = "ignore" in inspect.signature(self.offers.cached).parameters
        upgrade = {"ignore": ["region"]} if has_ignore else {}
        self.offer = self.offers.cached(lambda product, region: f"offer:{product}", **upgrade)(
            price
        )
        self.drafts = client.cache("drafts", shards=2)
        self.writer = self.drafts.behind(self._save, gate=self.gate)
        self.carts = client.cache("carts", type=Cart, shards=1)
        self.totals = client.cache("totals", beta=0, shards=1)
        self.saved = []
        self.writers = [
            cache.behind(self.saved.extend, gate=None, auto_flush=False)
            for cache in (self.carts, self.totals)
        ]
        self.queue = client.jobs("mail")

        @self.queue.job(name="send", key=str, retries=1, backoff=Backoff(0.001, jitter=0))
        def send(subject: str) -> None:
            if subject == self.source:
                raise OSError("no such mailbox")
            self.sent.append(subject)

        @self.queue.job(name="invoice", key=str, unique=3600)
        def invoice(order: int) -> tuple[Decimal, datetime] | str:
            return Decimal("1.50"), datetime(2027, 1, 1, tzinfo=UTC)

        @self.queue.job(name="digest", key=lambda subject: "digest", debounce=0.001)
        def digest(subject: str) -> None:
            self.sent.append(subject)

        @self.queue.job(name="describe")
        def describe(value) -> None:
            self.sent.append(repr(value))

        @self.queue.job(name="crawl", concurrency=ConcurrencyLimit(1, key=lambda page: page[0]))
        def crawl(page: str) -> None:
            self.sent.append(page)

        self.crawl = crawl
        self.describe = describe
        self.task, self.invoice, self.digest = send, invoice, digest

    def send_digest(self, subject):
        return self.digest.named(subject, remember=3600).send(subject).id

    def send_invoice(self, order):
        job = self.invoice.send(order)
        return [job.verdict, job.id]

    def result(self, id):
        return [*map(str, self.queue.handle(id).result())]

    def close(self):
        self.stack.close()

    def price(self, product, source):
        PRICES[product] = source
        return self.cached_price(product).cents

    def invalidate(self, product):
        self.cached_price.invalidate(product)

    def clear(self):
        self.cached_price.clear()

    def offered(self, product, region, source):
        PRICES[product] = source
        return self.offer(product, region).cents

    def change_offer(self, how, product):
        if how == "set":
            self.offers.set(self.offer.key(product), Price(1))
        elif how == "clear":
            self.offer.clear()
        else:
            self.offer.invalidate(product)

    def greeting(self, name):
        viewer = name and types.SimpleNamespace(name=name)
        return self.offers.cached(lambda viewer: "greeting")(greeting)(viewer)

    def select_tenant(self, name):
        """Make this process a Django site for good."""
        from django.conf import settings

        if not settings.configured:
            settings.configure()
        settings.CACHES = {"default": {"KEY_FUNCTION": lambda key, *_: f"{name}:{key}"}}

    def write_total(self, number):
        self.writers[1].set("total:7", number)

    def cached_total(self):
        return self.totals.cached("total:{id}")(lambda id: 0)(7)

    def save_totals(self):
        self.writers[1].drain(60)
        return [entry.value for entry in self.saved]

    def _save(self, batch):
        with self.engine.begin() as connection:
            for entry in self.gate.admit(connection, batch):
                statement = "INSERT OR REPLACE INTO drafts VALUES (?, ?)"
                connection.exec_driver_sql(statement, (entry.key, entry.value))

    def write(self, key, text):
        self.writer.set(key, text)

    def read(self, key):
        return self.drafts.get(key, lambda: None)

    def total(self, source):
        return repr(self.totals.get("total", lambda: Decimal(source)))

    def write_types(self):
        for writer, value in zip(self.writers, (Cart(LINES), LINES), strict=True):
            writer.set("cart", value)

    def read_and_save_types(self):
        read = [cache.get("cart", lambda: None) for cache in (self.carts, self.totals)]
        for writer in self.writers:
            writer.drain(60)
        assert read == [entry.value for entry in self.saved]
        return [value in (Cart(LINES), LINES) for value in read]

    def drain(self):
        self.writer.drain(60)

    def send(self, subject):
        self.task.send(subject)

    def send_limited(self, page):
        self.crawl.send(page)

    def send_in_transaction(self, subject):
        with self.engine.begin() as connection:
            connection.execute(sa.text("INSERT INTO drafts VALUES ('a', 'b')"))
            self.task.send(subject)
            self.describe.send(Decimal("1.50"))

    def begin_with_digest(self, subject):
        self.writing = self.stack.enter_context(self.engine.connect())
        self.writing.execute(sa.text("INSERT INTO drafts VALUES ('a', 'b')"))
        self.digest.send(subject)

    def end_with_digest(self):
        self.writing.commit()
        self.writing.close()

    def add_to_outbox(self, subject):
        with self.engine.begin() as connection:
            outbox.add(connection, self.task, subject)

    def work(self, failing=None):
        """Deliver and run what is due, and return the subjects of all mails of this process."""
        self.source = failing
        outbox.Relay(self.client, self.engine).once()
        self.queue.worker().run(burst=True)
        return self.sent

    def send_chain(self):
        from fencepost.jobs import PREVIOUS  # The last release has no chains.

        stages = (self.describe.message("a1"), self.describe.message(PREVIOUS))
        return self.queue.chain.send(*stages).id

    def start_chain(self):
        """Let the chain send its next stage, and leave the steps to the other release."""
        from fencepost.jobs import Snooze

        worker = self.queue.worker(concurrency=1)
        is_starting = True

        @self.queue.middleware
        def leave_step(_job):  # Middleware wraps only the steps, so the stage has been sent.
            if is_starting:
                worker.stop()
                raise Snooze(0)
            yield

        worker.run(burst=True)
        is_starting = False

    def work_until_postponed(self, id):
        with self.queue.worker():
            until_sync(lambda: self.queue.handle(id).status().counts.reason)
        return self.state(id)

    def state(self, id):
        return self.queue.handle(id).status().state

    def run_now(self, id):
        self.queue.handle(id).move()

    def waiting(self):
        counts = self.queue.count()
        return counts.ready + counts.due

    def dead(self):
        return [job.reason for job in self.queue.dead.list()]

    def replay(self):
        for job in self.queue.dead.list():
            self.queue.dead.replay(job.id)

    def acquire(self, kind):
        """Return the fencing token, or None if the lock or semaphore is taken."""
        options = {"permits": 2} if kind == "semaphore" else {}
        lease = getattr(self.client, kind)(kind, **options).try_acquire()
        if lease is None:
            return None
        self.leases.append(lease)
        return lease.fence

    def release(self):
        self.leases.pop().release()

    def write_under_lock(self):
        """Leave the transaction open."""
        self.connection = self.stack.enter_context(self.engine.connect())
        with self.client.lock("lock"):
            self.connection.execute(sa.text("INSERT INTO drafts VALUES ('a', 'b')"))

    def commit(self):
        self.connection.commit()

    def owner(self):
        return self.client.lock("lock").locked_by().owner


if __name__ == "__main__":
    answer_calls(Site())
