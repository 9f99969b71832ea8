"""Store dates under freezegun and after it, and print what differs from the real clock's results.

The arguments are a URL, a namespace, and when fencepost's serializer is first imported and used:
"before" the freeze, "during" it, or "control", which is "during" without the standard classes.
"""

from __future__ import annotations

import dataclasses
import logging
import sys
from datetime import UTC, date, datetime
from zoneinfo import ZoneInfo

from freezegun import freeze_time

url, namespace, first_use = sys.argv[1:]
STANDARD = (date, datetime)


@dataclasses.dataclass
class Offer:
    day: date
    ends: datetime


def expect(name, sent, received):
    """Print a value that has changed, or whose class is not the standard one."""
    if isinstance(sent, Offer) and isinstance(received, Offer):
        expect(name, sent.day, received.day)
        expect(name, sent.ends, received.ends)
    elif type(received) not in STANDARD or describe(received) != describe(sent):
        print(f"{name}: {sent!r} became {received!r}")


def describe(value):
    return value.isoformat(), getattr(value, "tzinfo", None)


class Site:
    """Each annotation is evaluated on first use, and then kept."""

    def __init__(self):
        from fencepost import Client
        from fencepost.local import LocalCache

        self.client = Client.from_url(url, namespace=namespace, timeout=60)
        self.cache = self.client.cache("offers", ttl=600)
        self.queue = self.client.jobs("mail")
        self.loads = []
        self.received = []

        @self.cache.cached("plain:{name}", complete_key=True)
        def plain(name):
            self.loads.append(name)
            return self.value

        @self.cache.cached("typed:{name}", complete_key=True)
        def typed(name) -> date | datetime | Offer:
            self.loads.append(name)
            return self.value

        @self.cache.cached("on:{day}", complete_key=True)
        def on(day: date):
            self.loads.append(day)

        @self.queue.job(name="remind")
        def remind(day: date, at: datetime, offer: Offer, either: int | date):
            self.received = [day, at, offer, either]

        @LocalCache(10).cached()
        def local(*arguments):
            self.loads.append(arguments)

        self.local = local
        self.plain, self.typed, self.on, self.remind = plain, typed, on, remind

    def use(self, phase):
        day = date(2030, 1, 2)
        for zone in None, UTC, ZoneInfo("Europe/Paris"):
            at = datetime(2030, 1, 2, 3, tzinfo=zone)
            for self.value in day, at, Offer(day, at):
                name = f"{phase} {zone} {type(self.value).__name__}"
                for function in self.typed, self.plain:
                    self.loads.clear()
                    expect(name, self.value, function(name))
                    expect(name, self.value, function(name))
                    assert len(self.loads) == 1, name
            sent = [day, at, Offer(day, at), day]
            self.remind.send(*sent)
            self.queue.worker().run(burst=True)
            for pair in zip(sent, self.received, strict=True):
                expect(f"{phase} job", *pair)
        assert self.on.key(day) == "on:2030-01-02"
        self.cache.invalidate(self.on.key(day))
        self.loads.clear()
        self.on(day)
        self.on.invalidate("2030-01-02")
        self.on(day)
        assert len(self.loads) == 2
        self.loads.clear()
        for frozen, received in zip((day, at), self.received, strict=False):
            self.local(phase, frozen)
            self.local(phase, received)
        assert len(self.loads) == 2


logging.basicConfig(stream=sys.stdout)
if first_use == "before":
    site = Site()
    site.use("before")
with freeze_time("2030-01-01", tick=True):
    if first_use == "control":
        from fencepost._serialization.dates import Standard

        Standard.date = date
        Standard.datetime = datetime
    if first_use != "before":
        site = Site()
    site.use("frozen")
site.use("after")
site.client.close()
