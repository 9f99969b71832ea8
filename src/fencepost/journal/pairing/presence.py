"""Show that this process uses a journal, and detect the other processes that do.

Each process subscribes to a channel, and ``PUBLISH`` counts the subscribers. A subscription ends as
soon as its process is killed, and it lasts while its process is paused.

Processes of other servers cannot see that channel, so each client also holds a lease in the database.
One thread renews all leases of a process, when a message on the channel asks for it and as
``Owner.keep`` describes.
"""

import asyncio
import contextlib
import hashlib
import inspect
import secrets
import socket
import threading
import weakref
from collections import deque
from collections.abc import Callable, Coroutine, Iterable, Iterator
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, Protocol

from fencepost._core import forks
from fencepost._core.aio import AsyncPort, clock
from fencepost._core.background import BackgroundThread
from fencepost._core.port import Port, run_sync
from fencepost._core.script import Call
from fencepost._core.services import Service, Stage
from fencepost.errors import ClientClosed, Denied, ServerError
from fencepost.wire.address import Address, Endpoint, one_key_per_primary, settings_of
from fencepost.wire.push.subscriber import BROADCAST, Subscriber
from fencepost.wire.sharing import can_wait
lazy from fencepost._context import ClientContext

LOCAL_HOSTS: Final = ("", "localhost", "127.0.0.1", "::1")
_RELEASE_TIMEOUT: Final = 2.0

LEASE_TIME: Final = 30.0
RENEWAL_INTERVAL: Final = LEASE_TIME / 3


class _Owner(Protocol):
    async def renew(self, io: Port) -> None: ...
    async def keep(self, io: Port) -> None: ...
    async def hand_over(self, io: Port) -> None: ...
    def close_shards(self) -> None: ...


class _Holder(Service):
    """Holds one client's lease of one journal."""

    stage = Stage.RELEASE

    def __init__(self, leases: Leases) -> None:
        self.token = secrets.token_hex(16)
        self.leases = leases
        self.loop: asyncio.AbstractEventLoop | None = None
        self.missed_loop = False  # Whether the loop was stopped when it was last needed.
        self._released = threading.Event()
        self._closed: list[Presence] = []
        self.is_held = True

    def forget(self) -> None:
        self.is_held = False

    def at_exit(self) -> None:
        self.close()
        if self.listed_in is not None:  # A later exit hook may need another lease.
            self.listed_in.discard(self)

    def close(self) -> None:
        """Release the lease."""
        if not self.is_held:
            return
        self.is_held = False
        for presence in list(_in_this_process):
            if presence.holder is self:
                presence.close()
                self._closed.append(presence)
        # The thread orders this after a renewal in flight, and limits the wait for the database.
        _to_release.append(self)
        with contextlib.suppress(RuntimeError):  # No thread may be available.
            _renewer.start(needed=True)
            # Behind a release that is already late, each further journal would add the same wait.
            if not _late and not self._released.wait(_RELEASE_TIMEOUT):
                _late.add(self)
            if self._released.is_set():
                _late.discard(self)
            _renewer.end_before_fork(_RELEASE_TIMEOUT)

    def release(self) -> None:
        while self._closed:
            self._closed.pop().hand_over()
        with contextlib.suppress(Exception):  # The lease then expires.
            if result := self.leases.release(self.token):
                self.run(result)
        self._released.set()
        _late.discard(self)

    def run(self, work: Coroutine[Any, Any, None]) -> None:
        """Run a protocol from the renewal thread, on the client's event loop if it has one."""
        if self.loop is None:
            run_sync(work)
            return
        self.missed_loop = not self.loop.is_running()
        if self.missed_loop:
            work.close()
        else:
            _run_on(self.loop, work)


def _run_on(loop: asyncio.AbstractEventLoop, work: Coroutine[Any, Any, None]) -> None:
    try:
        asyncio.run_coroutine_threadsafe(work, loop).result(_RELEASE_TIMEOUT)
    finally:
        # The loop can end before it starts the work, and Python would then warn about that.
        if not loop.is_running() and inspect.getcoroutinestate(work) == inspect.CORO_CREATED:
            work.close()


class Presence:
    """The subscription and the renewals of one journal object. They end with it or its client."""

    def __init__(self, client: ClientContext, leases: Leases | None) -> None:
        self._client, self._leases = client, leases
        self._subscriber: Subscriber | None = None
        self._unsubscribe: weakref.finalize[..., Presence] | None = None
        self._owner: _Owner | None = None
        self.holder: _Holder | None = None
        self.channel = ""
        self.flushers = 0
        self.renew_at = 0.0
        self.requested = False
        self._is_urgent = False
        forks.after_fork(self._close_shards)  # A child needs a lease of its own.

    @property
    def timeout(self) -> float:
        """The seconds for which a call of the client may wait."""
        return self._client._wire_options.timeout

    @property
    def is_stranded(self) -> bool:
        """Whether renewals lack a running event loop, as they do with a loop per request."""
        holder = self.holder
        if holder is None or holder.loop is None:
            return False
        return holder.missed_loop or not holder.loop.is_running()

    def lease(self, server: str, database: str) -> Lease:
        """Return the client's lease, given the identities of its server and of the database."""
        client = self._client
        assert self._leases is not None  # noqa: S101 - only an owner with a database calls this
        self.holder = holder = client._services.add(_Holder(self._leases), self._leases)
        self._note_loop()
        address = client.location
        endpoint = client._endpoint
        is_local = isinstance(endpoint, Address) and endpoint.host in LOCAL_HOSTS
        if is_local or address.startswith("embedded:"):
            address += f" on {socket.gethostname()}"
        settings = settings_of(endpoint)
        number = 0 if settings is None else settings.db
        if number and address.startswith("unix:"):
            address += f", database {number}"
        server = f"{server}/{number}" if server.strip("?:") else ""
        return Lease(holder.token, address[:255], server, database)

    def join(self, channel: str, owner: _Owner) -> None:
        """Subscribe to ``channel`` instead of any earlier one, and keep calling ``owner.renew``."""
        self._owner = owner
        self._note_loop()
        self._subscribe(channel)

    def _note_loop(self) -> None:
        """Record the event loop on which renewals and the release must use an async engine."""
        if self.holder is not None and isinstance(self._client.port, AsyncPort):
            self.holder.loop = asyncio.get_running_loop()
            self.holder.missed_loop = False

    def _subscribe(self, channel: str) -> None:
        with contextlib.suppress(ClientClosed, RuntimeError):  # No thread may be available.
            subscriber, name = self._client._subscriber, f"presence:{id(self)}"
            if (subscriber, channel) != (self._subscriber, self.channel):
                self._leave()
                self._subscriber, self.channel = subscriber, channel
                self._unsubscribe = weakref.finalize(self, subscriber.remove, channel, name)
                self._unsubscribe.atexit = False
                self.renew_at = clock() + RENEWAL_INTERVAL
                _in_this_process.add(self)
                subscriber.add(channel, name, _renewal_request(weakref.ref(self)), lambda: None)
                _renewer.start()

    def _leave(self) -> None:
        self.channel = ""
        if self._unsubscribe is not None:
            self._unsubscribe()

    def close(self) -> None:
        """End the subscription and the renewals, until the object is used again."""
        _in_this_process.discard(self)
        self._leave()
        self._close_shards()

    def _close_shards(self) -> None:
        if self._owner is not None:
            self._owner.close_shards()

    def renew(self) -> None:
        """Renew the lease. This runs in the renewal thread."""
        self.renew_at = clock() + RENEWAL_INTERVAL
        if requested := self.requested:
            self.requested = False
        if is_urgent := self._is_urgent:
            self._is_urgent = False
        if self._owner is None:
            return
        if requested:
            self._run(self._owner.renew)
        if is_urgent or not requested:
            self._run(self._owner.keep)

    def _run(self, renew: Callable[[Port], Coroutine[Any, Any, None]]) -> None:
        if self.holder and self.holder.is_held:
            with contextlib.suppress(Exception):  # The event loop is blocked or has ended.
                self.holder.run(renew(self._client.port))

    def renew_soon(self) -> None:
        """Run the regular renewal now, in the background."""
        self._note_loop()
        self._is_urgent = True
        self.renew_at = 0.0
        with contextlib.suppress(RuntimeError):  # No thread may be available.
            _renewer.start()

    def hand_over(self) -> None:
        """Have other processes renew if they rely on this lease. This runs in the renewal thread."""
        if self.holder and self._owner:
            with contextlib.suppress(Exception):  # They notice at their next regular renewal.
                self.holder.run(self._owner.hand_over(self._client.port))

    @contextlib.contextmanager
    def flushing(self) -> Iterator[None]:
        """Count this object as in use even for other objects of this process."""
        self.flushers += 1
        try:
            yield
        finally:
            self.flushers -= 1

    async def notify(self, io: Port, channel: str, message: str = BROADCAST) -> bool:
        """Ask the subscribers of ``channel`` to renew their leases. Return whether there are any."""
        return await publish(io, self._client._endpoint, channel, message)

    async def in_use(self, io: Port, channel: str) -> bool:
        """Return whether another process, or a flusher in this one, has joined ``channel``."""
        # A test suite creates one database after another, and need not close the earlier clients.
        idle = [p for p in list(_in_this_process) if p.channel == channel and not p.flushers]
        for presence in idle:
            presence._leave()  # noqa: SLF001
        try:
            for _ in range(10):  # The server may not have seen a disconnection yet.
                if not await self.notify(io, channel, ""):
                    return False
                await io.sleep(0.1)
        finally:
            for presence in idle:
                presence._subscribe(channel)  # noqa: SLF001
        return True


async def publish(io: Port, endpoint: Endpoint, channel: str, message: str) -> bool:
    """Return whether a message has reached a subscriber. Without pub/sub, there seem to be none."""
    calls = [
        Call("publish", ("PUBLISH", channel, message), int, (key,), resend=True)
        for key in one_key_per_primary(endpoint)
    ]
    try:
        subscribers = await io.all(calls)
    except Denied, ServerError:
        return False
    return any(subscribers)


def _renewal_request(reference: weakref.ref[Presence]) -> Callable[[], None]:
    def request() -> None:
        if (presence := reference()) is not None:
            presence.requested = True
            presence.renew_at = 0.0
            _renewer.wake()

    return request


def _renew_all() -> float | None:
    can_wait.set(True)
    while _to_release:
        _to_release.popleft().release()
    for presence in list(_in_this_process):
        if presence.renew_at <= clock():
            presence.renew()
    times = [presence.renew_at for presence in list(_in_this_process)]
    return max(0.0, min(times) - clock()) if times else None


_in_this_process: Final[weakref.WeakSet[Presence]] = weakref.WeakSet()
_late: Final[set[_Holder]] = set()
_to_release: Final[deque[_Holder]] = deque()
_renewer: Final = BackgroundThread("fencepost-journal-leases", _renew_all, optional=True)
for _inherited in (_in_this_process, _late, _to_release):
    forks.after_fork(_inherited.clear)


# -- The leases that live processes renew in a journal's database. checks.py explains their use.
#
# A lease lasts 30 s, and is renewed every 10 s.


@dataclass(frozen=True, slots=True)
class Database:
    """The names of a database, without secrets.

    Args:
        address: Its address, which messages show.
        identity: The identifier that its server reports. It may not be unique.
        routes: The names that identify it even after a failover or a restore.
    """

    address: str
    identity: str
    routes: tuple[str, ...]

    @property
    def names(self) -> list[str]:
        """A hash of each name. The last one is the least likely to depend on the process."""
        return [*map(digest, dict.fromkeys((*self.routes, self.identity)))]


class Lease(NamedTuple):
    """One client's statement that it uses a journal on a certain Redis server.

    Args:
        holder: A random token.
        address: The server's address.
        server: The server's identity, or an empty string if it reports none.
        database: A hash of the database's identity. A lease does not count in a copy.
        renewed: The time of the last renewal in milliseconds, by the database's clock.
        live: Whether the lease has neither expired nor been released.
    """

    holder: str
    address: str
    server: str
    database: str
    renewed: int = 0
    live: bool = True


class Leases(Protocol):
    """One journal's leases in a database. Objects for the same journal and engine are equal."""

    async def identify(self, io: Port) -> Database:
        """Return the names of the database."""

    async def read(self, io: Port, *, lock: bool = False) -> list[Lease] | None:
        """Return all leases, or None if the database cannot store any, or refuses the ``lock``."""

    async def renew(self, io: Port, own: Lease, peer: str, keep: str) -> Lease | None:
        """Store and return ``own``, or return its ``rival``. Return None if it cannot be stored.

        Other leases that are no longer live are deleted, except that of the holder ``keep``.
        """

    async def extend(self, io: Port, own: Lease, last: int) -> bool:
        """Prolong a lease in one statement, unless it has ended, differs or lacks renewal ``last``."""

    async def epochs(self, io: Port, shards: int) -> dict[int, int] | None:
        """Return the epoch of each shard in one statement, or None for a private database."""

    def release(self, holder: str) -> Coroutine[Any, Any, None] | None:
        """End a lease, and keep its row. For an async engine, return a coroutine that does so."""


def rival(leases: Iterable[Lease], own: Lease, peer: str) -> Lease | None:
    """Return a live lease of another server, if ``own`` may not join the live leases.

    All live leases belong to one server, so a match with any of them is enough. Processes that know
    the server by different addresses therefore still accept each other after it has restarted.

    An ended lease counts too if it was renewed after a live one, because it had to join that one. The
    lease of a killed process may know only the identity that its server had before a restart.

    Args:
        leases: The stored leases.
        own: The lease to store.
        peer: A holder that is known to use the same server.
    """
    stored = [lease for lease in leases if lease.database == own.database]
    live = [lease for lease in stored if lease.live]
    oldest = min((lease.renewed for lease in live), default=0)
    for lease in (lease for lease in stored if lease.renewed >= oldest):
        if lease.address == own.address or lease.holder == peer or lease.server == own.server != "":
            return None
    return live[0] if live else None


def digest(name: str) -> str:
    """Return the form in which a name is stored."""
    return hashlib.sha256(ascii(name).encode()).hexdigest()[:16]
