"""Cache options, validated on construction.

Durations are accepted as seconds or ``timedelta`` and stored as seconds. Each class declares its
constructor for type checkers, because its parameters have wider types than its attributes.
"""

from __future__ import annotations

from dataclasses import dataclass, field, fields
from typing import TYPE_CHECKING, Final, Literal, TypedDict, Unpack

from fencepost._core import validate
from fencepost._core.validate import Duration
from fencepost.cache.arguments import MAX_SECONDS
from fencepost.errors import Refused
from fencepost.local.cache import POLICIES, PolicyName

DEFAULT_REMEMBER: Final = 60.0
OnTimeout = Literal["raise", "stale", "load"]
OnRejected = Literal["reread", "stale", "raise"]
Coalesce = Literal["fleet", "process", "none"]
OnDown = Literal["load", "raise"]


class CacheKwargs(TypedDict, total=False):
    """Keyword arguments of ``client.cache()``. ``CacheOptions`` describes each one."""

    ttl: Duration
    stale: Duration
    negative_ttl: Duration | None
    jitter: float
    beta: float
    lease: Duration
    load_timeout: Duration
    load_limit: Duration  # The name of load_timeout in earlier releases.
    soft_limit: Duration
    error_ttl: Duration
    wait: Duration | None
    on_timeout: OnTimeout
    on_rejected: OnRejected
    on_down: OnDown
    retry_invalidations: bool
    keep_types: bool
    max_loads: int
    max_loads_total: int | None
    max_queue: int
    coalesce: Coalesce
    remember: Duration
    intent: Duration
    rounds: int
    shards: int
    near: NearOptions | None
    hot: HotOptions | None


@dataclass(frozen=True, slots=True, kw_only=True, init=False)
class CacheOptions:
    """Options of a cache. Durations are seconds or ``timedelta``, up to 366 days.

    Args:
        ttl: How long an entry is fresh, counted from the start of its load.
        stale: How long after ``ttl`` an entry may be served while it is refreshed in the background.
            A failed refresh does not extend this deadline.
        negative_ttl: How long the absence of a value is cached. None disables negative caching.
        jitter: Largest fraction by which each TTL is shortened at random, to spread out expiries.
        beta: How eagerly entries are refreshed before they expire, in multiples of the load time.
            0 disables early refresh. The algorithm is XFetch (Vattani, Chierichetti and Lowenstein,
            "Optimal Probabilistic Cache Stampede Prevention", VLDB 2015).
        lease: How long a crashed loader blocks its key. The lease is renewed while the load runs.
        load_timeout: Time limit of a load. A coroutine is cancelled; a thread's result is discarded.
        soft_limit: How long a caller waits for a refresh before it accepts a stale value.
        error_ttl: How long this process raises a loader's exception again instead of retrying.
            A failed bulk load counts for each of its keys.
        wait: How long a caller waits for another caller's load or for a lagging replica. Callers in
            one process share a wait, so a later caller may time out after half of this time. With None,
            a caller waits as long as each load may take, and ``load_timeout`` for a replica.
        on_timeout: Policy after ``wait``: ``"raise"`` raises ``WaitTimeout``, ``"stale"``
            returns a stale value if there is one, and ``"load"`` loads without caching.
        on_rejected: Policy when the server rejects a loaded value: ``"reread"`` tries again,
            ``"stale"`` returns a stale value if there is one, ``"raise"`` raises ``RefreshRejected``.
        on_down: Policy when the server is down: ``"load"`` without caching, or ``"raise"``.
        retry_invalidations: If true, an invalidation or ``clear()`` that fails because the server is
            down returns normally, and is repeated in the background until it succeeds.
        keep_types: If true, a cached function without a return annotation returns its result's own
            types instead of plain data.
        max_loads: Maximum concurrent loads per process, or per event loop in the async API. Further
            loads queue for up to ``load_timeout``. A nested load shares the slot of the outer load.
        max_loads_total: Maximum concurrent loads across all processes, or None for no limit. It is
            not enforced while the server is down.
        max_queue: Maximum queued loads. Further loads raise ``Overloaded``.
        coalesce: Which callers share a load: those in all processes (``"fleet"``), those in one
            ``"process"``, or ``"none"``.
        remember: How long the time of a change and the newest revision are kept. It must cover
            ``load_timeout`` and the replication lag of the source. An older session caches nothing.
        intent: Longest expected ``save`` in ``write_through`` and ``write_around``. If a writer
            crashes, the old entry expires within this time.
        rounds: Number of rejected loads after which a call stops trying to cache its value.
        shards: Number of hash slots for write-behind, or 0 to give each entry its own slot. It must
            be the same in every process. Use ``fencepost.resharding`` to change it.
        near: Enables an in-process near cache for all keys.
        hot: Spreads the reads of the keys that ``client.hotkeys`` reports as hot.

    Raises:
        Refused: An option is invalid.
    """

    ttl: float = 60.0
    stale: float = 0.0
    negative_ttl: float | None = 5.0
    jitter: float = 0.0
    beta: float = 1.0
    lease: float = 5.0
    load_timeout: float = 30.0
    soft_limit: float = 0.0
    error_ttl: float = 0.0
    wait: float | None = 10.0
    on_timeout: OnTimeout = "raise"
    on_rejected: OnRejected = "reread"
    on_down: OnDown = "load"
    retry_invalidations: bool = False
    keep_types: bool = False
    max_loads: int = 64
    max_loads_total: int | None = None
    max_queue: int = 10_000
    coalesce: Coalesce = "fleet"
    remember: float = DEFAULT_REMEMBER
    intent: float = 10.0
    rounds: int = 3
    shards: int = 0
    near: NearOptions | None = None
    hot: HotOptions | None = None

    def __init__(self, **options: Unpack[CacheKwargs]) -> None:
        given = dict(options)
        if "load_limit" in given:  # It takes precedence, because replace() passes both names.
            given["load_timeout"] = given.pop("load_limit")
        for option in fields(self):
            object.__setattr__(self, option.name, given.pop(option.name, option.default))
        if given:
            raise TypeError(
                f"CacheOptions got an unexpected keyword argument {next(iter(given))!r}"
            )
        self.__post_init__()

    def __post_init__(self) -> None:
        _store_seconds(self, "ttl", "lease", "load_timeout", "remember", "intent")
        _store_seconds(self, "stale", "soft_limit", "error_ttl", minimum=0)
        if self.wait is not None:
            _store_seconds(self, "wait", minimum=0)
        if self.negative_ttl is not None:
            _store_seconds(self, "negative_ttl")
        validate.number("jitter", self.jitter, 0, 1)
        validate.number("beta", self.beta, 0, 100)
        validate.choice("on_timeout", self.on_timeout, ("raise", "stale", "load"))
        validate.choice("on_rejected", self.on_rejected, ("reread", "stale", "raise"))
        validate.choice("coalesce", self.coalesce, ("fleet", "process", "none"))
        validate.choice("on_down", self.on_down, ("load", "raise"))
        validate.choice("retry_invalidations", self.retry_invalidations, (True, False))
        validate.choice("keep_types", self.keep_types, (True, False))
        for name in ("max_loads", "max_queue", "rounds"):
            validate.integer(name, getattr(self, name), 1, 100_000)
        if self.max_loads_total is not None:
            validate.integer("max_loads_total", self.max_loads_total, 1, 100_000)
        validate.integer("shards", self.shards, 0, 999)
        _check_optional("near", self.near, NearOptions)
        _check_optional("hot", self.hot, HotOptions)
        if self.shards and self.on_down != "raise":
            raise Refused(
                "shards requires on_down='raise', since loaders cannot see unsaved writes"
            )
        if self.hot is not None and self.near is not None:
            raise Refused("pass either near (for all keys) or hot (for hot keys only), not both")
        if self.lease > self.load_timeout:
            raise Refused(
                f"lease must not exceed load_timeout ({self.load_timeout:g} s), got {self.lease:g} s"
            )
        if self.remember < self.load_timeout:
            raise Refused(
                f"remember must be at least load_timeout ({self.load_timeout:g} s), "
                f"got {self.remember:g} s"
            )

    @property
    def max_wait(self) -> float:
        """Seconds to wait for one load of another process, or for a replica."""
        return self.load_timeout if self.wait is None else self.wait

    @property
    def load_limit(self) -> float:
        """The name of ``load_timeout`` in earlier releases."""
        return self.load_timeout


@dataclass(frozen=True, slots=True, kw_only=True)
class NearOptions:
    """Options of a near cache, which keeps entries in the memory of each process.

    Args:
        maxsize: Maximum number of entries.
        max_bytes: Maximum total size of the entries in their stored form, or None for no limit.
        ttl: How long an entry is kept, up to an hour. This bounds staleness if an invalidation
            message is lost.
        policy: Eviction policy, as for ``fencepost.local.LocalCache``.
        values: ``"copied"`` decodes a new object for each caller. ``"shared"`` is faster and returns
            the same object to all callers, which must not modify it.

    Raises:
        Refused: An option is invalid.
    """

    maxsize: int = 10_000
    max_bytes: int | None = None
    ttl: float = 5.0
    policy: PolicyName = "s3fifo"
    values: Literal["copied", "shared"] = "copied"

    if TYPE_CHECKING:

        def __init__(
            self,
            *,
            maxsize: int = ...,
            max_bytes: int | None = ...,
            ttl: Duration = ...,
            policy: PolicyName = ...,
            values: Literal["copied", "shared"] = ...,
        ) -> None: ...

    def __post_init__(self) -> None:
        validate.integer("maxsize", self.maxsize, 1)
        if self.max_bytes is not None:
            validate.integer("max_bytes", self.max_bytes, 1)
        _store_seconds(self, "ttl", maximum=3600)
        validate.choice("policy", self.policy, POLICIES)
        validate.choice("values", self.values, ("copied", "shared"))


@dataclass(frozen=True, slots=True, kw_only=True)
class HotOptions:
    """How a cache reads hot keys. Use exactly one of ``near``, ``copies`` and ``replica_lag``.

    Args:
        near: Keeps hot keys in a near cache. Pass None to use ``copies`` or ``replica_lag``.
        copies: Number of copies of each hot entry, up to 64. Copies have different hash slots, which
            spreads reads over the nodes of a cluster.
        copies_ttl: How far a copy may lag behind its entry. It should exceed twice the ``interval``
            of ``client.hotkeys``.
        replica_lag: Reads hot keys from replicas that lag by at most this time. It should exceed
            twice the ``interval`` of ``client.hotkeys``.
        read_share: Minimum fraction of a key's calls that must be reads. Copies of a frequently
            written key would be invalidated too often to help.

    Raises:
        Refused: An option is invalid.
    """

    near: NearOptions | None = field(default_factory=lambda: NearOptions(maxsize=1_000))
    copies: int = 0
    copies_ttl: float = 3.0
    replica_lag: float | None = None
    read_share: float = 0.8

    if TYPE_CHECKING:

        def __init__(
            self,
            *,
            near: NearOptions | None = ...,
            copies: int = ...,
            copies_ttl: Duration = ...,
            replica_lag: Duration | None = ...,
            read_share: float = ...,
        ) -> None: ...

    def __post_init__(self) -> None:
        _check_optional("near", self.near, NearOptions)
        validate.integer("copies", self.copies, 0, 64)
        validate.number("read_share", self.read_share, 0, 1)
        _store_seconds(self, "copies_ttl", minimum=0.1, maximum=3600)
        if self.replica_lag is not None:
            _store_seconds(self, "replica_lag", minimum=0.1, maximum=3600)
        if sum(map(bool, (self.near, self.copies, self.replica_lag))) != 1:
            raise Refused(
                "use exactly one of near, copies and replica_lag; "
                "pass near=None together with copies or replica_lag"
            )


class BehindKwargs(TypedDict, total=False):
    """Keyword arguments of ``cache.behind()``. ``BehindOptions`` describes each one."""

    flush_delay: Duration
    claim_time: Duration
    batch_items: int
    max_age_dirty: Duration
    max_dirty: int
    tries: int
    max_dead_letters: int | None
    max_aside: int
    rounds: int


@dataclass(frozen=True, slots=True, kw_only=True)
class BehindOptions:
    """Options of write-behind. Durations are seconds or ``timedelta``.

    Args:
        flush_delay: Time from a write to its flush. Later writes of the key are merged into it.
        claim_time: Time after which another flusher takes over a batch. If ``save_many`` takes
            longer, the batch is submitted twice.
        batch_items: Maximum values per call of ``save_many``.
        max_age_dirty: Maximum age of an unsaved value. At 50% of this limit flushing is immediate,
            at 75% writers wait for their flush, and at 100% writes raise ``Overloaded``.
        max_dirty: Maximum number of unsaved values, with the same three thresholds.
        tries: Attempts to save a value that the source rejects before it is dead-lettered.
        max_dead_letters: Maximum dead letters per shard, 1,000 by default. Further rejected values
            stay in the journal.
        max_aside: The earlier name of ``max_dead_letters``. It applies if that option is None.
        rounds: Attempts to open a shard before a call raises ``Overloaded``.

    Raises:
        Refused: An option is invalid.
    """

    flush_delay: float = 0.25
    claim_time: float = 10.0
    batch_items: int = 100
    max_age_dirty: float = 300.0
    max_dirty: int = 100_000
    tries: int = 5
    max_aside: int = 1_000
    rounds: int = 16
    max_dead_letters: int | None = None

    if TYPE_CHECKING:

        def __init__(self, **options: Unpack[BehindKwargs]) -> None: ...

    def __post_init__(self) -> None:
        _store_seconds(self, "flush_delay", minimum=0)
        _store_seconds(self, "claim_time", "max_age_dirty")
        validate.integer("batch_items", self.batch_items, 1, 1_000)
        validate.integer("max_dirty", self.max_dirty, 1, 100_000_000)
        validate.integer("tries", self.tries, 1, 1_000)
        validate.integer("max_aside", self.max_aside, 0, 100_000)
        validate.integer("max_dead_letters", self.dead_letter_limit, 0, 100_000)
        validate.integer("rounds", self.rounds, 4, 10_000)

    @property
    def dead_letter_limit(self) -> int:
        """Maximum dead letters per shard, under whichever name it was given."""
        return self.max_aside if self.max_dead_letters is None else self.max_dead_letters

    @property
    def batch_changes(self) -> int:
        """Maximum changes per batch. Each key has one unsaved value, so this is ``batch_items``."""
        return self.batch_items


def _store_seconds(
    options: object, *names: str, minimum: float = 0.001, maximum: float = MAX_SECONDS
) -> None:
    for name in names:
        seconds = validate.seconds(name, getattr(options, name), minimum, maximum)
        object.__setattr__(options, name, seconds)


def _check_optional(name: str, value: object, expected: type) -> None:
    if value is not None and not isinstance(value, expected):
        raise Refused(f"{name} must be a {expected.__name__} or None, got {value!r}")
