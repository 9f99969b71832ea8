"""The state that a queue shares with its tasks, handles and workers."""

from __future__ import annotations

from collections.abc import Sequence

from fencepost._context import ClientContext
from fencepost._core.keys import job_keys, unescape
from fencepost.jobs import protocol
from fencepost.jobs.destination import Destination
from fencepost.jobs.hooks import Hooks
from fencepost.jobs.options import QueueOptions
from fencepost.jobs.protocol import Added, NewJob, QueueContext
from fencepost.jobs.record import unpack_for_display
from fencepost.observe.jobs import JobSent


class QueueBinding:
    """One queue on one client, with its options and hooks."""

    def __init__(self, client: ClientContext, name: str, options: QueueOptions) -> None:
        self.client = client
        self.name = name
        self.options = options
        self.context = QueueContext(
            name,
            job_keys(client.namespace, name),
            history=options.history,
            namespace=client.namespace,
        )
        self.skipped_ms = 0  # The time that DueJobs has skipped, which counts towards deadlines.
        self.hooks = Hooks()
        self.destination = Destination(client, self.context.keys)

    async def enqueue(self, jobs: Sequence[NewJob]) -> list[Added]:
        """Add one batch of jobs, and emit an event for each."""
        timeout = self.client.wire_options.timeout
        added = await protocol.add(self.client.port, self.context, jobs, timeout)
        if (listener := self.client.hook.listener) is not None:
            for job, (verdict, id) in zip(jobs, added, strict=True):
                task = unpack_for_display(job.record).task
                listener(JobSent(self.name, task, unescape(id), verdict))
        return added
