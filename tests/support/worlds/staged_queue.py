"""A queue whose jobs, workers and schedules a test puts into the state of an incident."""

from fencepost._core.port import run_sync
from fencepost.jobs import protocol
from fencepost.jobs.cron import registry
from fencepost.jobs.cron.schedule import Interval, Schedule
from fencepost.jobs.protocol import WorkerIdentity
from support.worlds.jobs import QueueDriver, ack_with, make_job, make_record

HOUR = 3_600_000


class StagedQueue(QueueDriver):
    """Stored times are an hour in the past or the future, so that a slow test changes nothing."""

    def __init__(self, client, name="mail"):
        super().__init__(client, name=name)
        self.worker = WorkerIdentity("web1")
        self.now = run_sync(protocol.server_time_ms(self.io))

    def add_late(self, id="late", **options):
        self.add(make_job(id, str(self.now - HOUR), **options))

    def polled(self, offset=HOUR):
        self.turn(self.worker, 0)
        self.client.command("ZADD", self.keys.alive, self.now + offset, self.worker.name)

    def start(self, id, offset=-HOUR, **options):
        self.add(make_job(id, lease=3600, **options))
        self.take(self.worker, 1)
        fields = self.client.command("HGET", self.keys.claims, id).split(b" ")
        fields[2] = b"%d" % (self.now + offset)
        self.client.command("HSET", self.keys.claims, id, b" ".join(fields))

    def end(self, id, verdict, reason):
        self.add(make_job(id))
        [claim] = self.take(self.worker, 1)
        self.turn(self.worker, 0, ack_with(claim, verdict, 2 * HOUR, reason))

    def schedule(self, seconds, checked, **options):
        schedule = Schedule(name="digest", cron=Interval(seconds), record=make_record(**options))
        run_sync(registry.declare(self.io, self.queue, [schedule]))
        self.client.command("ZADD", self.keys.schedules, self.now + checked, schedule.key)
