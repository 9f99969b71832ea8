"""Options of a like cache, validated on construction."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, fields, replace
from functools import lru_cache
from typing import Any, Final, Literal, cast

from fencepost._core import validate
from fencepost._core.validate import Duration
from fencepost.errors import Refused

MAX_CHANGES_PER_CALL: Final = 256
"""The limit on likes in one script call, during which the server does nothing else."""

_YEAR: Final = 366 * 86_400
_POSITIVE_DURATIONS: Final = (
    "ttl",
    "max_age",
    "claim_time",
    "load_timeout",
    "missing_ttl",
    "forget_ttl",
    "replicated_wait",
    "commit_wait",
    "max_age_dirty",
    "throttle_after",
)


class _Default(int):
    """Marks a number as a default, so that it differs from one that the caller passed."""

    __slots__ = ()


class _DefaultChoice(str):
    """Marks a string as a default, so that it differs from one that the caller passed."""

    __slots__ = ()


_RAISE: Final = cast('Literal["raise"]', _DefaultChoice("raise"))
_FULL_MAX: Final = _Default(5_000)
_PAIRS_MAX: Final = _Default(20_000)
_MEMORY: Final = 256_000_000


@dataclass(frozen=True, slots=True, kw_only=True, init=False)
class LikeOptions:
    """Options of a like cache. Durations are seconds or ``timedelta``, and are stored as seconds.

    Args:
        shards: The number of hash slots that items are spread over. It is fixed at first use.
        ttl: How long an item without pending changes stays cached after its last load or flush.
        max_age: The age at which a flush makes an item reload, however often it changes.
        memory: The bytes of server memory for the cached likers of all items. The default is 256 MB.
            With 0, nothing is loaded in the background.
        full_max: The likers of an item with up to this many are cached as separate states. Those of
            a larger item are packed.
        pairs_max: The maximum number of separately cached user states per item. Pending ones are not
            evicted.
        popular_memory: The earlier name of ``memory``. With 0, items above ``full_max`` are not
            packed. That is also the default if ``full_max`` or ``pairs_max`` is given without a budget.
        trust_count: Whether an uncached item shows its count column. Otherwise the rows of an item up
            to ``full_max`` are counted, which hides a column that has drifted but costs the database
            more. The default is False, or True with ``defaults="0.5"``.
        flush_delay: The delay from an item's first pending change to its flush.
        claim_time: How long a crashed flusher delays the items that it claimed.
        dead_letter_after: How long a change that a working database rejects is retried before it
            becomes a dead letter. The row that it refers to may be about to commit.
        batch_items: The maximum number of items per transaction. At most 1,900 are used.
        batch_changes: The maximum number of changes per transaction. At most 1,900 are used.
        load_timeout: The timeout for a load from SQL. The sync API waits as long as the driver does.
        on_down: What reads do while Redis is unreachable. ``"raise"`` raises ``Unavailable``.
            ``"load"`` answers from SQL, without the changes that are still pending. Likes always raise.
            ``defaults="0.5"`` selects ``"load"``.
        retry_invalidations: Whether ``invalidate`` succeeds while Redis is unreachable, and is applied
            when it returns. The default is False, or True with ``defaults="0.5"``.
        max_loads: The maximum number of concurrent reads of SQL for cache misses, per process. Callers
            that arrive during a read share the next one.
        missing_ttl: How long a like of a nonexistent item leaves a tombstone. It never hides a new item.
        unknown_rate: Likes of nonexistent items per second and process. Above this rate, items are
            checked for existence first, so that made-up ids do not fill Redis with tombstones.
        forget_ttl: How long the tombstone from ``forget_item`` lasts.
        hints: Record each user's likes for a minute, so that ``liked_by`` lists them before their
            flush. This adds a round trip per like. ``liked_by(pending=True)`` avoids that cost.
        replicas: The number of replicas that ``durability="replicated"`` waits for.
        replicated: ``"memory"`` waits until the replicas have received the change. ``"aof"`` waits
            until it is on their disks and on the primary's, and allows ``replicas=0``. Servers that
            confirm a periodic fsync too early need ``appendfsync always`` for this.
        replicated_wait: The timeout for replication, after which ``OutcomeUnknown`` is raised.
        throttle_after: If a busy flusher falls this far behind, each like is delayed by up to
            0.25 s until the flusher has caught up. Use a large value to absorb bursts instead.
        max_age_dirty: The limit on the age of the oldest pending change. At 50% of it, flushes
            ignore ``flush_delay``. At 75%, callers wait for their commit. At 100%, likes raise
            ``Overloaded``.
        max_dirty: The limit on items with pending changes. It has the same three thresholds.
        commit_wait: The timeout for ``durability="committed"``.
        rounds: The number of attempts per call, before conflicts with flushes or with a new epoch
            raise ``Overloaded``.

    Raises:
        Refused: An option is invalid.
    """

    shards: int = 16
    ttl: float = 3600.0
    max_age: float = 86_400.0
    full_max: int = _FULL_MAX
    pairs_max: int = _PAIRS_MAX
    popular_memory: int | None = None
    flush_delay: float = 0.25
    claim_time: float = 2.0
    dead_letter_after: float = 3.0
    batch_items: int = 256
    batch_changes: int = 1000
    load_timeout: float = 10.0
    on_down: Literal["raise", "load"] = _RAISE
    max_loads: int = 4
    missing_ttl: float = 5.0
    unknown_rate: float = 500.0
    forget_ttl: float = 60.0
    hints: bool = False
    replicas: int = 1
    replicated: Literal["memory", "aof"] = "memory"
    replicated_wait: float = 1.0
    throttle_after: float = 1.0
    max_age_dirty: float = 300.0
    max_dirty: int = 500_000
    commit_wait: float = 10.0
    rounds: int = 16
    memory: int | None = None
    trust_count: bool | None = None
    retry_invalidations: bool | None = None

    def __init__(
        self,
        *,
        shards: int = 16,
        ttl: Duration = 3600.0,
        max_age: Duration = 86_400.0,
        full_max: int = _FULL_MAX,
        pairs_max: int = _PAIRS_MAX,
        popular_memory: int | None = None,
        flush_delay: Duration = 0.25,
        claim_time: Duration = 2.0,
        dead_letter_after: Duration = 3.0,
        batch_items: int = 256,
        batch_changes: int = 1000,
        load_timeout: Duration = 10.0,
        on_down: Literal["raise", "load"] = _RAISE,
        max_loads: int = 4,
        missing_ttl: Duration = 5.0,
        unknown_rate: float = 500.0,
        forget_ttl: Duration = 60.0,
        hints: bool = False,
        replicas: int = 1,
        replicated: Literal["memory", "aof"] = "memory",
        replicated_wait: Duration = 1.0,
        throttle_after: Duration = 1.0,
        max_age_dirty: Duration = 300.0,
        max_dirty: int = 500_000,
        commit_wait: Duration = 10.0,
        rounds: int = 16,
        memory: int | None = None,
        trust_count: bool | None = None,
        retry_invalidations: bool | None = None,
        load_limit: Duration | None = None,
    ) -> None:
        # The old name takes precedence, because replace(options, load_limit=1) passes both names.
        if load_limit is not None:
            load_timeout = validate.seconds("load_limit", load_limit, 0.001, _YEAR)
        arguments = locals()
        for field in fields(LikeOptions):
            object.__setattr__(self, field.name, arguments[field.name])
        self.__post_init__()

    @property
    def load_limit(self) -> float:
        """The name of ``load_timeout`` in earlier releases."""
        return self.load_timeout

    @property
    def memory_budget(self) -> int:
        """``memory`` with its earlier name and its default applied."""
        return (self.popular_memory or _MEMORY) if self.memory is None else self.memory

    @property
    def packing_budget(self) -> int:
        """The budget that items above ``full_max`` may use. It is 0 if they are not packed."""
        if self.memory is not None or self.popular_memory is not None:
            return 0 if self.popular_memory == 0 else self.memory_budget
        untouched = isinstance(self.full_max, _Default) and isinstance(self.pairs_max, _Default)
        return _MEMORY if untouched else 0

    def with_defaults(self, defaults: Mapping[str, Any]) -> LikeOptions:
        """Return these options, with values from ``defaults`` for those that were not given."""
        unset = {
            name: value
            for name, value in defaults.items()
            if isinstance(getattr(self, name), _Default | _DefaultChoice | None)
        }
        return replace(self, **unset) if unset else self

    def __post_init__(self) -> None:
        for name in ("shards", "batch_items", "batch_changes", "max_loads"):
            validate.integer(name, getattr(self, name), 1, 10_000)
        # A call may have to open the shard, flush the item and load it before it can succeed.
        validate.integer("rounds", self.rounds, 4, 10_000)
        validate.choice("on_down", self.on_down, ("raise", "load"))
        validate.choice("replicated", self.replicated, ("memory", "aof"))
        validate.integer("replicas", self.replicas, 1 if self.replicated == "memory" else 0, 100)
        validate.integer("full_max", self.full_max, 0, 1_000_000)
        for name in ("memory", "popular_memory"):
            if getattr(self, name) is not None:
                validate.integer(name, getattr(self, name), 0, 10**15)
        for name in ("trust_count", "retry_invalidations"):
            validate.choice(name, getattr(self, name), (None, False, True))
        validate.integer("max_dirty", self.max_dirty, 1)
        for name in _POSITIVE_DURATIONS:
            object.__setattr__(
                self, name, validate.seconds(name, getattr(self, name), 0.001, _YEAR)
            )
        for name in ("flush_delay", "dead_letter_after"):
            object.__setattr__(self, name, validate.seconds(name, getattr(self, name), 0, 3600))
        if validate.integer("pairs_max", self.pairs_max) < self.full_max + 100:
            raise Refused(
                f"pairs_max must exceed full_max ({self.full_max}) by at least 100, got "
                f"{self.pairs_max}; otherwise an item is evicted as soon as it is loaded"
            )
        if not validate.number("unknown_rate", self.unknown_rate):
            raise Refused("unknown_rate must be positive, got 0")
        if self.max_age < self.ttl:
            raise Refused(f"max_age must be at least ttl ({self.ttl} s), got {self.max_age}")


@lru_cache(maxsize=64)
def milliseconds(seconds: float) -> int:
    """Convert seconds to milliseconds, without rounding a positive duration to 0."""
    return max(1, round(seconds * 1000)) if seconds else 0
