"""The main loop of a worker: poll the server, start the claimed jobs, and shut down.

One poll is in flight at a time. Jobs that finish in the meantime are acknowledged together in the
next poll. Safety does not depend on this module, because the scripts reject stale claims.
"""

import asyncio
import contextlib
import functools
import logging
import math
from collections.abc import Awaitable, Callable
from typing import Any, Final

from fencepost._core.aio import clock
from fencepost._core.background import BackgroundTask, FailureLog
from fencepost._core.port import Port
from fencepost._core.script import Call
from fencepost._libraries.asyncio import new_task
from fencepost.errors import ClientClosed, FencepostError, Overloaded, Refused
from fencepost.jobs import holding, protocol
from fencepost.jobs.base import QueueBase
from fencepost.jobs.job import Job
from fencepost.jobs.logs.log import log
from fencepost.jobs.logs.log_thread import deferred, log_thread
from fencepost.jobs.protocol import POLL_INTERVAL, PollOptions, WorkerIdentity
from fencepost.jobs.scripts import PollResult
from fencepost.jobs.verdicts import Verdict
from fencepost.jobs.worker.attempts import Attempts, isolation
from fencepost.jobs.worker.chains import Chains
from fencepost.jobs.worker.connections import shared_connections
from fencepost.jobs.worker.execution import Executor
from fencepost.jobs.worker.maintenance import LOOKAHEAD, IdleCheck, Maintenance, Scheduler
from fencepost.jobs.worker.outcome import Outcome
from fencepost.jobs.worker.renewer import Renewer
from fencepost.jobs.worker.reporting import Reporter
from fencepost.jobs.worker.restart import HANDOVER_LEASE, MAX_WAIT, Restart
from fencepost.jobs.worker.signals import contain_exits
from fencepost.jobs.worker.slots import SharedSlots
from fencepost.jobs.worker.sorter import Sorter

FINAL_POLL_TIMEOUT: Final = 5.0
"""Seconds after the grace period for interrupted jobs to end and be acknowledged."""
DRAIN_TIMEOUT: Final = 30.0
"""Seconds that a crash suspect waits for other jobs. After that, it runs next to them."""
SLOW_POLL: Final = 1.0
"""Seconds after which an unanswered poll counts as an outage."""
RECOVERY_TIME: Final = 4.0
"""Seconds after an outage in which a worker reclaims nothing, so that the others can report."""
MAX_ABANDONED: Final = 32
"""Number of abandoned handlers that a worker tolerates. Each further one occupies a slot."""


class WorkerLoop:
    """One run of a worker. Create it on the event loop that will run it.

    Args:
        queue: A sync or async queue. Workers use other connections than the queue's client.
        executor: Runs the handlers.
        name: The worker's unique name.
        grace: Seconds that running jobs get to finish on shutdown.
        burst: Whether to stop as soon as no job is ready.
        shared: A limit on running jobs that the worker shares with others.
        restart: Replaces the process if a job hangs.
        has_schedules: Whether to enqueue the due runs of the queue's schedules.
    """

    def __init__(
        self,
        queue: QueueBase,
        executor: Executor,
        name: str,
        grace: float,
        burst: bool,
        shared: SharedSlots | None = None,
        restart: Restart | None = None,
        has_schedules: bool = True,
    ) -> None:
        self._queue = queue.binding
        self._tasks = queue.tasks
        self._executor = executor
        self._identity = WorkerIdentity(name)
        self._grace = grace
        self._has_schedules = has_schedules
        self.burst = burst
        self.reporter = Reporter(queue.binding)
        self.chains = Chains(self, queue, executor)
        self.attempts = Attempts(self, queue, executor)
        self.last_reply = -math.inf
        self.stop_requested = False
        self._stop_deadline = math.inf
        self.ended = False
        self._loop = asyncio.get_running_loop()
        self._stopping = self._loop.create_future()
        self._forced = self._loop.create_future()
        self._woken = asyncio.Event()
        self._poll_wanted = False
        self._shared = shared
        self._restart = restart
        if restart:
            self.attempts.acks += restart.take_acks(self._queue.context)
            restart.watch(self.attempts.running)
        self._claiming = False
        self._reported_alone = False
        self._reported_abandoned = 0
        self._reclaim_at = -math.inf
        self._announce_stop: Callable[[], None] = lambda: None
        self._confirmations: set[asyncio.Task[None]] = set()
        self._background: dict[str, BackgroundTask] = {}
        self._failures = FailureLog(f"polling queue {queue.name!r}", log)

    # -- Start-up and shutdown

    async def run(self) -> None:
        """Work until the worker is stopped."""
        try:
            with deferred():
                await self._run()
        finally:
            log_thread.give_up_at(clock() if self.attempts.forced else self._stop_deadline)
            await log_thread.flush_async()

    async def _run(self) -> None:
        try:
            async with contextlib.AsyncExitStack() as stack:
                if not await self._run_hooks(lambda: self._executor.start(self.wake)):
                    return
                stack.push_async_callback(self._run_hooks, self._executor.close)
                stack.enter_context(contain_exits(self._loop))
                await self._start_services(stack)
                await self._work()
        except Exception as error:
            self.reporter.log.write(
                logging.ERROR, "worker %s stopped: %r", self._identity.name, error
            )
            raise
        finally:
            self.ended = True

    def stop(self, force: bool = False) -> None:
        """Stop claiming jobs, from any thread. With ``force``, return the running jobs at once."""

        def request() -> None:
            for future in (self._stopping, self._forced) if force else (self._stopping,):
                if not future.done():
                    future.set_result(None)
            self.wake()

        self._stop_deadline = min(self._stop_deadline, clock() + self._grace + FINAL_POLL_TIMEOUT)
        self.stop_requested = True
        self.attempts.forced |= force
        self._announce_stop()  # This works even while a handler blocks the event loop.
        with contextlib.suppress(RuntimeError):  # The event loop is closed.
            self._loop.call_soon_threadsafe(request)

    async def _start_services(self, stack: contextlib.AsyncExitStack) -> None:
        self._connections = await stack.enter_async_context(shared_connections(self._queue.client))
        self._port = self._connections.port
        stack.callback(self._connections.unlisten, self.wake)
        if self._shared:
            stack.callback(self._shared.withdraw, self)
        self._renewer = Renewer(self._identity, self.attempts, self._connections)
        self._renewer.start()
        self._announce_stop = self._renewer.announce_stop
        stack.push_async_callback(self._close_renewer)
        isolation.workers.add(self)
        stack.callback(isolation.workers.discard, self)
        stack.push_async_callback(self.chains.close)
        stack.push_async_callback(self.attempts.close)
        self._tasks.schedulers.add(self)
        stack.callback(self._tasks.schedulers.discard, self)
        port, queue, tasks = self._port, self._queue, self._tasks
        schedules = tasks.schedules if self._has_schedules else ()
        self._scheduler = Scheduler(port, queue.context, schedules, self.reporter.counts)
        self._idle = IdleCheck(port, queue.context.keys, self._identity.name)
        self.maintenance = Maintenance(port, queue, tasks)
        name, max_body = self._identity.name, queue.options.max_body
        self._sorter = sorter = Sorter(port, queue.context, tasks, name, max_body)
        steps: dict[str, Callable[[], Awaitable[float | None]]] = {"limits": sorter.keep_declared}
        if not self.burst:
            steps |= {"scheduler": self._scheduler.step, "maintenance": self.maintenance.step}
            steps |= {"sorter": sorter.step}
        for name, step in steps.items():
            failures = FailureLog(f"the {name} task of queue {self._queue.name!r}", log)
            task = BackgroundTask(f"fencepost-jobs-{name}", step, failure_log=failures)
            self._background[name] = await stack.enter_async_context(task)
        tasks.schedule_listeners.add(self._on_schedule)
        stack.callback(tasks.schedule_listeners.discard, self._on_schedule)

    def _on_schedule(self, _schedule: object) -> None:
        """Start and list a schedule that any thread has just declared."""
        if not self.burst:
            self.maintenance.request_declaration()
            with contextlib.suppress(RuntimeError):  # The event loop is closed.
                self._loop.call_soon_threadsafe(self._background["scheduler"].wake)
                self._loop.call_soon_threadsafe(self._background["maintenance"].wake)

    async def _close_renewer(self) -> None:
        try:
            await asyncio.to_thread(self._renewer.close)
        except RuntimeError:  # The interpreter is shutting down.
            self._renewer.close()

    async def _run_hooks(self, step: Callable[[], Awaitable[None]]) -> bool:
        """Start or close the executor. Return False if a forced stop cut that short."""

        def hurry(_: object) -> None:
            with contextlib.suppress(RuntimeError):  # The step has already finished.
                timeout.reschedule(self._loop.time() + 1.0)

        try:
            async with asyncio.timeout(None) as timeout:
                self._forced.add_done_callback(hurry)
                await step()
        except TimeoutError:
            if not timeout.expired():
                raise
            return False
        return True

    async def _work(self) -> None:
        polling = new_task(self._poll_until_idle(), "fencepost-jobs-poll")
        try:
            await _first(polling, self._stopping)
            await self._shut_down(polling, self._grace)
            if polling.done():
                polling.result()
        except asyncio.CancelledError:
            # Unacknowledged jobs would wait for their leases, and would count as crashes.
            self.stop()
            await self._shut_down(polling, 0)
            raise
        finally:
            polling.cancel()
            await asyncio.wait([polling])

    async def _shut_down(self, polling: asyncio.Task[None], grace: float) -> None:
        """Wait for the last poll. Each wait is bounded, because a job or the server may hang."""
        attempts = self.attempts
        await _first(polling, self._forced, seconds=min(grace, FINAL_POLL_TIMEOUT))
        if attempts.running or attempts.acks:
            await _first(polling, self._forced, seconds=grace - FINAL_POLL_TIMEOUT)
        elif grace >= FINAL_POLL_TIMEOUT:
            return
        attempts.interrupt()
        await _first(polling, self._forced, seconds=FINAL_POLL_TIMEOUT)
        if not polling.done():
            attempts.return_unfinished(immediately=self._forced.done())
            await _first(polling, seconds=2.0)

    @property
    def hang_remedy(self) -> str:
        """What will or could end a hung job, for the log."""
        if self._restart is None:
            return "--restart-on-hang or --processes ends such a job"
        if self.stop_requested:
            return "the process is already stopping"
        return (
            "the process will restart when the other jobs that are running now have finished, "
            f"or in {MAX_WAIT:.0f} s"
        )

    def on_hang(self, job: Job, failure: Outcome) -> None:
        """Plan to replace the process, if the worker's command asks for that."""
        if self._restart is None:
            return
        if job.expires_ms and failure.name == "retry":
            self.attempts.fix_deadline(job, failure)
        self._restart.request(job, functools.partial(self._hand_over, self._restart, job, failure))

    async def _hand_over(self, restart: Restart, job: Job, failure: Outcome) -> None:
        """Leave the claim and the failure of a job that still hangs to the next process."""
        if job.ended:
            return
        job.ended = True
        self.attempts.lingering.discard(job)
        self.reporter.finished(job, failure)
        queue = self._queue.context
        restart.leave_ack(queue, failure.ack(job))
        claim = (job.stored, job.fence, HANDOVER_LEASE)
        with contextlib.suppress(FencepostError):  # The current lease may still suffice.
            await protocol.renew(self._queue.client.port, queue, self._identity, [claim])

    # -- Polling

    def wake(self) -> None:
        """Poll as soon as the current poll has been answered."""
        self._poll_wanted = True
        self._woken.set()

    def wake_threadsafe(self) -> None:
        """Call ``wake`` from any thread."""
        with contextlib.suppress(RuntimeError):  # The event loop is closed.
            self._loop.call_soon_threadsafe(self.wake)

    @property
    def port(self) -> Port:
        """The I/O interface of the worker's own connection."""
        return self._port

    def server_ms(self) -> float:
        """Estimate the server time in milliseconds."""
        return self._port.server_ms()

    async def _poll_until_idle(self) -> None:
        attempts = self.attempts
        sent = clock()
        await protocol.retrying(self._port, self._sorter.declare, self._should_retry)
        if clock() - sent > SLOW_POLL and not self.burst:  # The worker has started in an outage.
            self._reclaim_at = clock() + RECOVERY_TIME
        if self.burst:
            await self._run_once(self._scheduler.step)
            await self._run_once(self.maintenance.catch_up)
        while True:
            self._woken.clear()
            self._poll_wanted = False
            may_miss_a_chain = bool(self.chains.background)  # It can become due after the poll.
            self._stop_if_client_closed()
            if self.burst:
                await self._run_once(self._release_held_jobs)
                if self._scheduler.has_new_schedules:
                    await self._run_once(self._scheduler.step)
            if self._restart:
                self._restart.stop_if_due()
            # Set this before reading `isolation`, which other threads change.
            self._claiming = True
            slots = self._free_slots()
            if self._shared:
                slots = self._shared.borrow(self, slots)
            self._claiming = slots > 0
            wait = None
            # A busy worker keeps polling to show that it is alive. An exhausted one does not.
            if attempts.acks or not self.exhausted:
                reply = await self._poll(slots)
                wait, self._claiming = reply.wait, False
                if reply.unsorted and not self.burst:
                    self._sorter.wanted.set()
                elif reply.unsorted and await protocol.retrying(
                    self._port, self._sorter.sort, self._should_retry
                ):
                    wait = 0
            self._claiming = False
            self._report_abandoned()
            awaits_chains = may_miss_a_chain or self.chains.background
            if not attempts.acks and not awaits_chains and not self._awaits_jobs():
                if self.stop_requested:
                    return
                if self.burst and wait != 0 and (slots or await self._may_end_without_slots()):
                    await self._run_once(self.maintenance.catch_up)
                    return
            if not slots and self._may_claim():
                self._poll_wanted = True
                wait = 0
            await self._sleep(wait)
            while await self._stays_idle():
                await self._sleep(None)

    async def _release_held_jobs(self) -> None:
        await holding.release(self._queue.client, self._port, self._queue.context)

    async def _stays_idle(self) -> bool:
        """Try to replace a timed poll with an idle check, and return whether that sufficed."""
        if self._poll_wanted or self.burst or not self._idle.applies:
            return False
        if self._restart and self._restart.pending:
            return False
        if self.attempts.acks or self.occupied or self.exhausted or self._queue.client.closed:
            return False
        self._woken.clear()
        sent = clock()
        try:
            found_work = await self._idle.finds_work()
        except Overloaded:  # A full server accepts only the poll's writes.
            return False
        except FencepostError as error:
            self._failures.failed(error)
            return False
        self.last_reply = clock()
        self._schedule_reclaiming(sent)
        self.reporter.counts["turns"] += 1
        return not found_work

    async def _may_end_without_slots(self) -> bool:
        """Return whether a burst is over, although its last poll could not claim a job."""
        attempts = self.attempts
        if attempts.without_slot > MAX_ABANDONED:
            return True
        if not attempts.overrunning:
            return False
        try:
            counts = await protocol.count(self._port, self._queue.context)
        except FencepostError:  # The next poll reports the outage.
            return False
        return not (counts.ready or counts.overdue or attempts.acks)

    def _awaits_jobs(self) -> bool:
        """Return whether jobs are running. A job past its time limit counts for the grace period."""
        attempts = self.attempts
        if self._restart and self._restart.pending:
            return bool(attempts.occupied)
        if len(attempts.running) > len(attempts.overrunning) or self.stop_requested:
            return bool(attempts.running)
        return any(clock() < since + self._grace for since in attempts.overrunning.values())

    async def _poll(self, slots: int) -> PollResult:
        attempts, queue = self.attempts, self._queue.context
        acks = attempts.acks[: protocol.batch_length([len(ack.text) for ack in attempts.acks])]
        while 0 < len(acks) < len(attempts.acks) and acks[-1].verdict == Verdict.AMENDED:
            acks.append(attempts.acks[len(acks)])  # A chain's new position needs its outcome.
        held = self._jobs_in_process() + len(attempts.acks) - len(acks)
        if slots and self.chains.awaited:
            self.chains.before_poll(acks)
        sent = clock()  # Leases count from before the request, so a slow reply cannot extend them.
        reply = await protocol.turn(
            self._port,
            queue,
            self._identity,
            slots,
            acks,
            self._queue.options.limit,
            held=held,
            options=self._poll_options(sent, reports_all=len(acks) == len(attempts.acks)),
            should_retry=self._should_retry,
        )
        if not isinstance(reply, PollResult):
            raise Refused(f"another process uses the worker name {self._identity.name!r}")
        del attempts.acks[: len(acks)]
        self.last_reply = clock()
        self._schedule_reclaiming(sent)
        self._failures.succeeded()
        self._reported_alone = held + len(reply.claims) == 1
        self.reporter.polled(acks, reply)
        if self.chains.awaited:
            self.chains.after_poll(acks, reply)
        if acks:
            self.maintenance.request()
        due_soon = reply.wait is not None and reply.wait < LOOKAHEAD
        self._idle.polled(found_work=bool(acks or reply.claims or reply.unsorted or due_soon))
        if reply.claims:
            # Confirm first, so that a job that kills the process at once still counts as a crash.
            task = new_task(self._confirm(protocol.confirm_call(queue, self._identity)))
            self._confirmations.add(task)
            task.add_done_callback(self._confirmations.discard)
            await asyncio.sleep(0)  # The transport then writes before the first job starts.
        if self._shared:
            self._shared.release(self)
        for claim in reply.claims:
            job = attempts.start(claim, sent)
            self._renewer.watch(job)
            if self._shared and self._shared.free < 0:  # A poll that failed had lost its slots.
                job.lose("other queues use all slots")
        return reply

    def _poll_options(self, now: float, *, reports_all: bool) -> PollOptions:
        # The first poll may wait for an outage to end, and has no earlier poll to limit it.
        established = self.burst or self._identity.turn > 0
        reclaims = reports_all and established and now >= self._reclaim_at
        return PollOptions("seen" if reclaims else "none", self._queue.hooks.dead_count)

    def _schedule_reclaiming(self, sent: float) -> None:
        """Pause reclaiming if the poll that was just answered met an outage."""
        seconds, failed = self.last_reply - sent, self._failures.failures > 0
        had_outage = failed or seconds > SLOW_POLL
        if sent < self._reclaim_at:  # A slow or flaky connection must not extend the pause forever.
            had_outage = failed and seconds > RECOVERY_TIME
        if had_outage and not self.burst:
            self._reclaim_at = self.last_reply + RECOVERY_TIME
        elif self._identity.turn == 1:
            self.wake()  # The second poll reclaims the jobs of this worker's predecessor.

    def _should_retry(self, error: FencepostError) -> bool:
        """A misconfigured worker fails at start-up. Once it has worked, it outlasts any error."""
        established = self._identity.turn > 0 and not self.burst
        outlasts = established and not isinstance(error, ClientClosed)
        retry = outlasts or protocol.is_transient(error)
        if retry:
            self._failures.failed(error)
        if self._shared:
            self._shared.withdraw(self)
        if self._restart:
            self._restart.stop_if_due()
        return retry

    async def _run_once(self, step: Callable[[], Awaitable[object]]) -> None:
        try:
            await step()
        except FencepostError as error:
            self._failures.failed(error)

    async def _confirm(self, call: Call[Any]) -> None:
        with contextlib.suppress(FencepostError):  # The next poll or renewal also confirms.
            await self._port.run(call)

    async def _sleep(self, until_due: float | None) -> None:
        """Wait for a finished job, a wake-up token, the next due job or the poll interval."""
        seconds = POLL_INTERVAL
        # A worker with a finished job polls at once. Taking a token would cost it a further poll.
        if not self.attempts.acks and self._may_claim():
            self._connections.listen(self.wake, self._queue.context.keys.wake)
            seconds = seconds if until_due is None else min(seconds, until_due)
        else:
            self._connections.unlisten(self.wake)
        if not self.attempts.acks:
            timer = self._loop.call_later(seconds, self._woken.set)
            try:
                await self._woken.wait()
            finally:
                timer.cancel()

    def _stop_if_client_closed(self) -> None:
        """Stop, because every job that uses the closed client would fail until it is dead."""
        if self._queue.client.closed and not self.stop_requested:
            log.warning("worker %s is stopping, because its client is closed", self._identity.name)
            self.stop()

    # -- Capacity

    @property
    def busy(self) -> bool:
        """Whether jobs are running, or the poll in flight may claim some."""
        return self._claiming or bool(self.attempts.occupied)

    @property
    def exhausted(self) -> bool:
        """Whether abandoned handlers occupy every slot, or no child process is available."""
        return self._usable_slots() <= 0

    @property
    def occupied(self) -> int:
        """The number of slots in use."""
        return self.attempts.occupied

    def _may_claim(self) -> bool:
        return self._free_slots() > 0 and not (self._shared and self in self._shared.waiting)

    def _usable_slots(self) -> int:
        return self._executor.capacity - max(self.attempts.without_slot - MAX_ABANDONED, 0)

    def _free_slots(self) -> int:
        if self.stop_requested or isolation.suspect is not None:
            return 0
        # Acknowledgements that need several polls go first, because their leases are not renewed.
        acks = self.attempts.acks
        if acks and protocol.batch_length([len(ack.text) for ack in acks]) < len(acks):
            return 0
        return max(self._usable_slots() - self.attempts.occupied, 0)

    def _jobs_in_process(self) -> int:
        return self.attempts.occupied + isolation.is_shared(self)

    async def wait_until_alone(self) -> None:
        """Wait until a poll has reported that the suspect is the only job in the process."""
        deadline = clock() + DRAIN_TIMEOUT
        while not self._reported_alone and clock() < deadline:
            if self._jobs_in_process() == 1:
                self.wake()
            await asyncio.sleep(0.02)

    def _report_abandoned(self) -> None:
        count = self.attempts.without_slot
        if count > self._reported_abandoned:
            self.reporter.log.warning(
                "worker %s has abandoned %d handlers that it cannot stop, and has %d slots left; "
                "`fencepost jobs work --processes` can kill handlers "
                "(in Django, `manage.py fencepost_worker --processes`)",
                *(self._identity.name, count, max(self._usable_slots(), 0)),
            )
        self._reported_abandoned = count


async def _first(*futures: asyncio.Future[Any], seconds: float | None = None) -> None:
    """Wait until one of the futures is done, or until ``seconds`` have passed."""
    await asyncio.wait(futures, timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
