"""Find the primary through Sentinel, and leave it as soon as it is replaced.

The sentinels are queried for each new connection, never for a call. A sentinel that was cut off can
report a replaced primary, so the client asks them all and follows the highest configuration epoch.
The handshake also rejects a server that turns out to be a replica.

After ``SENTINEL FAILOVER``, or after a pause, a replaced primary accepts writes for about ten more
seconds and then loses them. The client therefore subscribes to ``+switch-master`` on every sentinel
and disconnects at the first announcement, so a frozen sentinel delays nothing. It asks a sentinel
again after each subscription, because it may have missed an announcement.
"""

import contextlib
import math
import threading
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import partial
from time import monotonic
from typing import Any, Final, NamedTuple, Protocol
from urllib.parse import unquote
from weakref import ref

from fencepost._core import threads
from fencepost._core.forks import after_fork
from fencepost.errors import Denied, FencepostError, Refused, ServerError, Unavailable
from fencepost.wire.address import Address, Discovery, pop_database
from fencepost.wire.notices import warn_once
from fencepost.wire.options import WireOptions
from fencepost.wire.push.base import PushConnection, message_kind
from fencepost.wire.resp import REPLACED, as_dict, pack
from fencepost.wire.sync.connection import Connection, open_connection
from fencepost.wire.url import Url

_DEFAULT_PORT: Final = 26379
_TIMEOUT: Final = 1.0
"""Seconds that discovery may take across all sentinels."""
_HEARTBEAT: Final = 2.0
_SHORT_WAIT: Final = 0.05
_EPOCH_MEMORY: Final = 30.0
"""Seconds for which an epoch outranks lower ones. Sentinels that are set up again restart at 0."""


class _PrimaryConnection(Protocol):
    server: str
    lost: str

    def interrupt(self, reason: str) -> None: ...


class _Report(NamedTuple):
    """One sentinel's view of the primary.

    ``version`` is the configuration epoch, and whether no failover is in progress. The sentinel that
    leads a failover reports the new epoch with the old address until it has finished.
    """

    sentinel: Address
    asked_at: float
    primary: Address
    version: tuple[int, bool]
    is_up: bool

    def outdates(self, other: _Report) -> bool:
        return self.version > other.version and self.primary != other.primary

    def replaces(self, newest: _Report) -> bool:
        later_by = self.asked_at - newest.asked_at
        if self.version >= newest.version or later_by > _EPOCH_MEMORY:
            return True
        return self.sentinel == newest.sentinel and later_by > 0


_Answers = dict[Address, _Report | Exception]


@dataclass(unsafe_hash=True)
class Sentinels(Discovery):
    """The endpoint of a primary that sentinels monitor.

    Args:
        service: The name under which the sentinels monitor it.
        watchers: The address of each sentinel.
        primary: The primary's credentials, database and TLS settings. Host and port are ignored.
    """

    service: str
    watchers: tuple[Address, ...]
    primary: Address

    def __post_init__(self) -> None:
        self._lock = threading.RLock()
        self._newest: _Report | None = None
        self._announcer: Address | None = None  # It has announced a switch, and is being asked.
        self._failing: set[Address] = set()
        self._connections: dict[ref[_PrimaryConnection], _Report] = {}
        self._last_switch = ("", 0.0)  # The replaced primary, and when that was announced.
        self._subscribers = [_SwitchSubscriber(self, address) for address in self.watchers]
        after_fork(self._forget)

    @classmethod
    def from_url(cls, url: Url, settings: Address, service: str | None = None) -> Sentinels:
        """Create the endpoint of ``redis+sentinel://[user:password@]host,host/service[/db]``.

        The credentials are the primary's. The sentinels use the options ``sentinel_username`` and
        ``sentinel_password``.
        """
        name, _, db = url.path.removeprefix("/").partition("/")
        from_query = url.options.pop("master_name", "")
        service = service or unquote(name) or from_query
        if not service:
            raise Refused(
                "a sentinel URL needs a service name: write redis+sentinel://host,host/service "
                "or pass master_name"
            )
        sentinel = Address(
            username=url.options.pop("sentinel_username", ""),
            password=url.options.pop("sentinel_password", ""),
            tls=settings.tls,
            tls_files=settings.tls_files,
            sentinel=True,
            protocol=2,
        )
        watchers = tuple(
            replace(sentinel, host=host or "localhost", port=port or _DEFAULT_PORT)
            for host, port in url.hosts
        )
        return cls(service, watchers, replace(settings, db=pop_database(url, db)))

    def __call__(self) -> Address:
        return self.discover(_TIMEOUT)

    def discover(self, timeout: float) -> Address:
        """Return the primary with the highest epoch that the sentinels report. This blocks.

        Args:
            timeout: Seconds for all sentinels together.

        Raises:
            Denied: The credentials, certificate or service name are wrong.
            Unavailable: No sentinel is reachable, or the primary is down.
        """
        answers = self._collect(min(timeout, _TIMEOUT))
        if report := self._choose(answers):
            return replace(report.primary, opened=partial(self._register, report))
        problems = []
        misconfigured = down = False
        for sentinel in self.watchers:
            answer = answers.get(sentinel, Unavailable("it has not answered yet"))
            if isinstance(answer, _Report):
                problem = "its primary was replaced" if answer.is_up else "the primary is down"
                down = True
            elif isinstance(answer, FencepostError):
                problem = str(answer)
                misconfigured |= isinstance(answer, Denied)
            else:
                raise answer
            problems.append(f"{sentinel.host_port}: {problem}")
        error_type = Denied if misconfigured and not down else Unavailable
        raise error_type(
            f"the sentinels report no primary of {self.service!r} ({'; '.join(problems)})"
        )

    def _collect(self, timeout: float) -> _Answers:
        """Ask all sentinels at once, and wait for enough answers. Later ones still take effect."""
        sentinels = sorted(dict.fromkeys(self.watchers), key=self._failing.__contains__)
        share = timeout / len(sentinels)  # A process without threads asks them in turn.
        answers: _Answers = {}
        # A SimpleQueue would block all greenlets under eventlet, or after a late patch by gevent.
        arrivals = threading.Semaphore(0)

        def ask(sentinel: Address) -> None:
            try:
                answers[sentinel] = self._ask(sentinel, share)
            except Exception as error:
                answers[sentinel] = error
            arrivals.release()

        name = "fencepost-sentinel-query"
        unasked = [each for each in sentinels if not threads.try_start(name, partial(ask, each))]
        while wait := self._time_to_wait(answers.copy(), share):
            if unasked:
                if wait < math.inf and unasked[0] in self._failing:
                    break  # It would cost its whole share for every connection.
                ask(unasked.pop(0))
            elif not arrivals.acquire(timeout=None if wait == math.inf else wait):
                break
        return answers.copy()

    def _time_to_wait(self, answers: _Answers, timeout: float) -> float:
        """Return the seconds that one more answer is worth. A majority knows of any failover."""
        pending = set(self.watchers) - answers.keys()
        if not pending:
            return 0.0
        if self._choose(answers) is None:
            return math.inf  # Each query ends by its own timeout.
        if self._announcer in pending:
            return timeout
        reports = sum(isinstance(answer, _Report) for answer in answers.values())
        half = (len(answers) + len(pending)) / 2
        if reports > half:
            return 0.0
        return _SHORT_WAIT if reports == half or pending <= self._failing else timeout

    def _choose(self, answers: _Answers) -> _Report | None:
        """Return a report of a primary that is up and has not been replaced."""
        reports = [each for each in map(answers.get, self.watchers) if isinstance(each, _Report)]
        usable = [report for report in reports if report.is_up and not self._is_outdated(report)]
        return max(usable, key=lambda report: report.version, default=None)

    def _is_outdated(self, report: _Report) -> bool:
        return self._newest is not None and self._newest.outdates(report)

    def _ask(self, sentinel: Address, timeout: float) -> _Report:
        """Return one sentinel's report, and end the connections that it outdates."""
        asked_at = monotonic()
        try:
            state = self._query(sentinel, timeout)
        except FencepostError:
            self._failing.add(sentinel)
            raise
        self._failing.discard(sentinel)
        flags = set(state["flags"].split(","))
        report = _Report(
            sentinel,
            asked_at,
            primary=replace(self.primary, host=state["ip"], port=int(state["port"])),
            version=(int(state.get("config-epoch", 0)), "failover_in_progress" not in flags),
            is_up="master" in flags and not flags & {"s_down", "o_down"},
        )
        with self._lock:
            if self._newest is None or report.replaces(self._newest):
                self._newest = report
        for connection, origin in self._open_connections():
            if self._is_outdated(origin):
                connection.interrupt(REPLACED)
        return report

    def catch_up(self, sentinel: Address) -> None:
        """Learn of missed failovers. After a failure, the subscriber reconnects and asks again."""
        with contextlib.suppress(Denied):
            self._ask(sentinel, _HEARTBEAT)

    def _query(self, sentinel: Address, timeout: float) -> dict[str, str]:
        """Return one sentinel's record of the service."""
        connection = open_connection(sentinel, timeout, timeout)
        try:
            reply = connection.request(pack(("SENTINEL", "MASTERS")), monotonic() + timeout)
        finally:
            connection.close("the query finished")
        if not isinstance(reply, list):
            busy = "max number of clients" in str(reply)
            code = reply.code if isinstance(reply, ServerError) else "an unexpected reply"
            advice = ", so add sentinel_password= to the URL's query" if code == "NOAUTH" else ""
            raise (Unavailable if busy else Denied)(f"SENTINEL MASTERS failed with {code}{advice}")
        for state in map(as_dict, reply):
            if state.get("name") == self.service:
                return state
        raise Denied("it does not monitor this service")

    def _register(self, origin: _Report, connection: _PrimaryConnection) -> None:
        """Track a new connection, so that a failover can interrupt it."""
        # Add it first: a concurrent announcement either finds it or is seen by the check below.
        self._connections[ref(connection, self._unregister)] = origin
        replaced, announced_at = self._last_switch
        announced = announced_at > origin.asked_at and connection.server == replaced
        if announced or self._is_outdated(origin):
            connection.interrupt(REPLACED)
        with contextlib.suppress(RuntimeError):  # No thread can start. The next connection retries.
            for subscriber in self._subscribers:
                subscriber.start()

    def _unregister(self, reference: ref[_PrimaryConnection]) -> None:
        self._connections.pop(reference, None)

    def _open_connections(self) -> Iterator[tuple[_PrimaryConnection, _Report]]:
        """Yield each open connection, and the report that led to it."""
        for reference, origin in self._connections.copy().items():
            connection = reference()
            if connection is not None and not connection.lost:
                yield connection, origin

    def in_use(self) -> bool:
        """Return whether a connection to the primary is open."""
        return any(self._open_connections())

    def on_switch(self, sentinel: Address, message: str) -> None:
        """Handle the announcement ``service old-host old-port new-host new-port``."""
        service, host, port, *_ = message.split(" ")
        if service != self.service:
            return
        replaced = str(replace(self.primary, host=host, port=int(port)))
        self._failing.discard(sentinel)
        self._announcer = sentinel  # The others may still report the old primary.
        self._last_switch = replaced, monotonic()
        for connection, _ in self._open_connections():
            if connection.server == replaced:
                connection.interrupt(REPLACED)
        try:
            self.catch_up(sentinel)
        finally:
            self._announcer = None

    def _forget(self) -> None:
        self._lock = threading.RLock()
        self._announcer = None
        self._connections.clear()  # Interrupting them in a child would disconnect the parent.

    def __str__(self) -> str:
        """Return the URL without credentials."""
        hosts = ",".join(address.host_port for address in self.watchers)
        scheme = "rediss" if self.primary.tls else "redis"
        return f"{scheme}+sentinel://{hosts}/{self.service}/{self.primary.db}"


class _SwitchSubscriber(PushConnection):
    """Receives one sentinel's failover announcements for as long as the primary is in use."""

    def __init__(self, sentinels: Sentinels, sentinel: Address) -> None:
        self._sentinels = sentinels
        self._sentinel = sentinel
        activity = f"the subscription to sentinel {sentinel.host_port}"
        super().__init__("fencepost-sentinels", activity, sentinel, WireOptions(), _HEARTBEAT)

    def _needed(self) -> bool:
        return self._sentinels.in_use()

    def _on_connect(self, connection: Connection) -> None:
        connection.send(pack(("SUBSCRIBE", "+switch-master")))
        for message in connection.receive():  # Only a reply shows that the sentinel is up.
            self._on_message(connection, message)
        self._sentinels.catch_up(self._sentinel)

    def _on_message(self, connection: Connection, message: Any) -> None:
        if message_kind(message) == b"message":
            self._sentinels.on_switch(self._sentinel, message[2].decode())
        elif isinstance(message, ServerError):
            warn_once(
                f"sentinel {connection.server} answered {message.code} to the subscription; add "
                "`+ping +subscribe &+switch-master` to its user's ACL, or failovers will be "
                "detected late"
            )
