"""The explorer's model of a like cache: one shard, the real scripts and an in-memory store.

``Truth`` tracks the acknowledged changes. The cache may lack a value but must never contradict
them. If all actors crash in any state, the next flusher must bring SQL in line with them.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase
from functools import partial
from types import SimpleNamespace
from typing import Any, NamedTuple

from fencepost._core.keys import like_shard
from fencepost._core.script import Call, Contract, Script
from fencepost.errors import OutcomeUnknown, ServerError, Unavailable
from fencepost.journal.protocol import ShardEpoch, dirty_items
from fencepost.likes.protocol import audit, committer, durable, lifecycle, pages
from fencepost.likes.protocol import state as protocol
from fencepost.likes.protocol.cached import CacheReader
from fencepost.likes.protocol.flush import acknowledge, flush_items
from fencepost.likes.protocol.load import load_many
from fencepost.likes.protocol.load_buckets import Sizes, load_likers
from fencepost.likes.protocol.pages import PageReader
from fencepost.likes.protocol.rows import RowQuery
from fencepost.likes.protocol.shard import LoadRequest, Masks, Shard, Shards
from fencepost.likes.records import state_in
from fencepost.likes.scripts import SCRIPTS, Done, Same, Scripts
from fencepost.likes.store import Committed, ItemBatch, ShardId, Statuses, StatusRequest
from fencepost.testing import Cell, Faults, Move, Scenario, SimPort, View
from fencepost.testing.lab.designs.likes import read_through
from fencepost.testing.sim.scenario import Check, Observer
from likes.explored import cached
from support.model_likes import ItemRow, ModelLikes, ShardRow
from support.tuned import Tuned
from support.worlds.likes import flush_due, knowing

Protocol = Callable[[SimPort], Coroutine[Any, Any, Any]]
Likes = frozenset[tuple[int, int]]
LIKE, UNLIKE = True, False
SCOPE = "likes:n:000"
IDENTITY = "a0:b0"
EPOCH = 2  # Some scenarios need an earlier epoch, which has ended.
FENCE = 20  # Not 0, so that a counter which restarts is detected.
TINY = Sizes(page=1, bucket=3, piece=1)
"""Two or three likers take two buckets. Users 4 and 5 are in the first, and 1 to 3 in the second."""

STARTS = {
    "cold": "Nothing is cached.",
    "counted": "Each item has a head without buckets.",
    "large": "The same, and the items are above full_max, so their likers are read in pages.",
    "warm": "Each item has one bucket.",
    "inline": "Each item has its likers in its head.",
    "split": "Each item has two buckets, so a caller's first mask is wrong.",
}
SCENARIOS: dict[str, Callable[..., Scenario]] = {}
CASES: list[tuple[str, str, bool]] = []
"""Each scenario's name and start, and whether only ``make explore`` tries all its orders."""


def explored(starts: str = "", deep: str = "") -> Callable[[Any], Any]:
    """Register a scenario with the names of its starts. Those in ``deep`` have many states."""

    def register(scenario: Any) -> Any:
        name = scenario.__name__
        assert name not in SCENARIOS
        SCENARIOS[name] = partial(scenario, start=f"{starts} {deep}".split()[0])
        CASES.extend((name, start, False) for start in starts.split())
        CASES.extend((name, start, True) for start in deep.split())
        return scenario

    return register


class Truth(NamedTuple):
    """The acknowledged likes. After a data loss, only later acknowledgements are binding."""

    likes: Likes
    lost: bool = False
    acknowledged: tuple[tuple[tuple[int, int], bool], ...] = ()
    violation: str = ""
    deleted: bool = False
    forgotten: bool = False
    committed: tuple[tuple[tuple[int, int], bool], ...] = ()  # Confirmed, and unchanged since.
    seen: frozenset[Likes] = frozenset()  # The likes during a reader's call.
    outside: bool = False  # SQL was written directly, and the item is not invalidated yet.

    @property
    def exempt(self) -> bool:
        """Whether the cache may differ from this for now."""
        return self.lost or self.deleted or self.outside

    def with_likes(self, likes: Likes, **changes: Any) -> Truth:
        return self._replace(likes=likes, seen=self.seen and self.seen | {likes}, **changes)


class Witness(ModelLikes):
    """A store that detects when an older change overwrites a newer one."""

    applied: Cell[Any]
    order_violation: Cell[str]

    def commit(
        self, shard_id: ShardId, epoch: int, fence: int, batches: Sequence[ItemBatch]
    ) -> Committed:
        done = super().commit(shard_id, epoch, fence, batches)
        newest = dict(self.applied.state)
        for batch in batches if not done.refused else ():
            for change in batch.changes:
                pair, row = (batch.item, change.user), self.state.item(batch.item)
                if row is None or change.version >= newest.get(pair, (0, 0)):
                    newest[pair] = change.version
                elif (change.user in row.likers) == change.liked and not done.skipped:
                    self.order_violation.state = f"{change} came after {newest[pair]}"
        self.applied.state = tuple(sorted(newest.items()))
        return done


class RejectsUser3(ModelLikes):
    """A store with a constraint that user 3 does not meet."""

    def objects(self, item: Any, change: Any) -> str:
        return "no such user" if change.liked and change.user == 3 else ""


class Fenced(ModelLikes):
    """A store that reports its fencing token, so that flushes record theirs."""

    def committed_fence(self, shard_id: ShardId) -> int:
        return self.state.shard(SCOPE).fence


class Grouping(ModelLikes):
    """A store with the methods that shared commits and shared misses need."""

    def commit_many(self, requests: Sequence[Any]) -> tuple[Committed, ...]:
        return tuple(self.commit(*request) for request in requests)

    def snapshot_many(self, requests: Sequence[Any]) -> tuple[Any, ...]:
        return tuple(self.snapshot(*request) for request in requests)

    def statuses(self, request: StatusRequest) -> Statuses:
        shards, counted, pairs, _ = request
        counts = [self.snapshot(shards[0], item, None, 0).count for item in counted]
        liked = [n for n, pair in enumerate(pairs) if self.snapshot(shards[0], *pair, 0).liked]
        return Statuses([*map(self.epoch, shards)], counts, liked)


class FixedMasks(Masks):
    """Masks that never change, because the explorer cannot restore them."""

    def remember(self, item: str, mask: int) -> None:
        pass


_EXISTING = Script(
    Contract("scan", "", ("key…",), (), ()),
    """local found = {}
    for _, key in ipairs(KEYS) do
      if redis.call('EXISTS', key) == 1 then found[#found + 1] = key end
    end
    return {'0', found}""",
    list,
)


@dataclass
class Scanning:
    """A port that answers SCAN from the keys of item 1, because the explorer needs declared keys."""

    io: SimPort
    shard: Shard

    def __getattr__(self, name: str) -> Any:
        return getattr(self.io, name)

    def run(self, call: Call[Any]) -> Any:
        if call.verb == "scan":
            names = [
                *self.shard.cached_keys("1"),
                *(self.shard.keys.bucket("1", n) for n in (0, 1)),
            ]
            call = _EXISTING([name for name in names if fnmatchcase(name, call.args[3])])
        return self.io.run(call)


async def retried(tries: int, attempt: Callable[..., Awaitable[Any]], *args: Any) -> Any:
    """Call again after a network fault, up to ``tries`` times in all."""
    for _ in range(tries - 1):
        try:
            return await attempt(*args)
        except OutcomeUnknown, Unavailable:
            continue
    return await attempt(*args)


def raise_script_errors(results: Sequence[Any]) -> None:
    """A batch returns its errors, so the explorer would not see a broken script."""
    for result in results:
        if isinstance(result, ServerError):
            raise result


async def unlimited(sizes: Mapping[str, int]) -> Sequence[str]:
    return ()


class LikesWorld:
    """One shard and its actors.

    Args:
        items: The initial likers of each item.
        start: A key of ``STARTS``.
        scripts: The scripts, possibly mutated.
        model: The store class, possibly mutated.
        opened: Whether the shard starts open.
        witness: Whether to check that SQL never returns to an older version.
        assumed_mask: The mask with which every call on item 1 begins.
        **options: Arguments for ``LikeOptions``.
    """

    sizes = TINY

    def __init__(
        self,
        items: Mapping[int, Sequence[int]] | None = None,
        *,
        start: str = "cold",
        scripts: Scripts = SCRIPTS,
        model: type[ModelLikes] = ModelLikes,
        opened: bool = True,
        witness: bool = False,
        assumed_mask: int = 0,
        **options: Any,
    ) -> None:
        assert start in STARTS
        self.items = {1: (1,)} if items is None else dict(items)
        self.start = start
        self.epoch = EPOCH
        self.applied: Cell[Any] = Cell(())
        self.order_violation = Cell("")
        if witness:
            model = type(model.__name__, (Witness, model), {})
        self.store = model(dict(self.items))
        if opened:
            shards = ((SCOPE, ShardRow(self.epoch, FENCE)),)
            self.store.state = self.store.state._replace(shards=shards)
        if isinstance(self.store, Witness):
            self.store.applied, self.store.order_violation = self.applied, self.order_violation
        self.keys = like_shard("t", "n", 0)
        rounds = options.pop("rounds", 3)
        settings = Tuned(shards=1, full_max=0 if start == "large" else 100, **options)
        production_options = replace(settings)
        # Fewer attempts keep the state space small, and giving up is a valid outcome.
        object.__setattr__(settings, "rounds", rounds)
        self.shard = Shard(
            "n",
            self.keys,
            ShardId("likes:n", 0, 1),
            self.store,
            settings,
            scripts=scripts,
            masks=FixedMasks(by_item={"1": assumed_mask}),
        )
        self.recovery_shard = replace(self.shard, options=production_options)
        self.known = ShardEpoch(str(self.epoch), IDENTITY) if opened else None
        self.truth = Cell(
            Truth(frozenset((item, user) for item, users in self.items.items() for user in users))
        )

    def own(self, shard: Shard | None = None) -> Shard:
        """Return the shard with a table of epochs for one run of one actor."""
        return knowing(shard or self.shard, self.known)

    # Actors

    def sets(self, *wanted: tuple[int, int, bool], tries: int = 1) -> Protocol:
        """One client that likes and unlikes, one after the other."""

        async def work(io: SimPort) -> None:
            shard = self.own()
            for item, user, liked in wanted:
                change = str(item), str(user), liked
                await retried(tries, protocol.set_like, io, shard, *change)

        return work

    def merged(self, *wanted: tuple[int, bool], tries: int = 1) -> Protocol:
        """Several callers that share one call on item 1. Each goes on alone after a miss."""
        changes = [(str(user), protocol.wanted_state(liked)) for user, liked in wanted]

        async def work(io: SimPort) -> None:
            shard = self.own()
            answers = await retried(
                tries, protocol.send_changes, io, shard, self.known, "1", changes
            )
            for (user, liked), answer in zip(wanted, answers, strict=True):
                if not isinstance(answer, Done | Same):
                    await retried(tries, protocol.set_like, io, shard, "1", str(user), liked)

        return work

    def lookup(self, *users: int, tries: int = 1) -> Protocol:
        """The load that precedes cold likes of item 1: the count and these users' rows."""

        async def work(io: SimPort) -> None:
            shard = self.own()
            requests = [LoadRequest(shard, self.known, "1", str(user)) for user in users]
            raise_script_errors(await retried(tries, load_many, io, requests))

        return work

    def load(self, take_over: bool = False) -> Protocol:
        """One background load of all items, in the smallest steps and with unlimited memory."""

        async def work(io: SimPort) -> None:
            shard = self.own()
            requests = [LoadRequest(shard, self.known, str(item), None) for item in self.items]
            loads = await load_likers(
                io, requests, unlimited, take_over=take_over, sizes=self.sizes
            )
            raise_script_errors([load.reply for load in loads])

        return work

    def status(self, user: int = 1, tries: int = 1) -> Protocol:
        """One reader of item 1 that opens the shard, flushes and loads likers until it has a hit."""

        async def work(io: SimPort) -> None:
            await retried(tries, read_through, io, self.own(), "1", str(user))

        return work

    async def read_page(
        self, io: SimPort, shard: Shard, user: int | None, *others: pages.Lookup
    ) -> list[Any]:
        """Return each item's (liked, count) or None. ``others`` share the probe and the statement."""

        async def look_up(lookup: pages.Lookup) -> Any:
            sharing = [
                pages.Lookup(
                    RowQuery(dict.fromkeys(o.query.shards, shard), o.query.counted, o.query.pairs),
                    o.probe,
                )
                for o in others
            ]
            return (await pages.look_up(io, False, [*sharing, lookup]))[-1]

        shard = self.own(shard)
        shared = SimpleNamespace(
            look_up=look_up, load=partial(load_many, io), charge=lambda *_: None
        )
        cache = CacheReader(Shards([shard]), per_shard=False)
        reader = PageReader(Shards([shard]), cache, shared)
        found, _ = await reader.read(
            io, cache.locate(self.items), None if user is None else str(user)
        )
        return [status and (state_in(status), status.count) for status in found]

    def page(self, user: int | None = 1, *others: pages.Lookup, tries: int = 1) -> Protocol:
        """One reader of all items, which answers misses from SQL. A scenario can have only one."""

        def asks() -> tuple[bool, bool]:
            truth = self.truth.state
            self.truth.state = truth._replace(seen=frozenset({truth.likes}))
            return truth.exempt, truth.forgotten

        def answers(excused: bool, forgotten: bool, *found: Any) -> None:
            truth = self.truth.state
            always, ever = frozenset.intersection(*truth.seen), frozenset.union(*truth.seen)
            self.truth.state = truth._replace(seen=frozenset())
            for item, answer in zip(self.items, found, strict=True):
                low, high = (sum(pair[0] == item for pair in pairs) for pairs in (always, ever))
                if answer is None:
                    possible = truth.deleted
                else:
                    states = {(item, user) in always, (item, user) in ever}
                    right = answer[0] in states and low <= answer[1] <= high
                    possible = not forgotten and (right or excused or truth.lost or truth.deleted)
                if not possible:
                    self.fail(f"read {answer} of item {item}, truth {sorted(truth.likes)}")

        async def work(io: SimPort) -> None:
            before = await io.call(asks)
            found = await retried(tries, self.read_page, io, self.shard, user, *others)
            await io.call(answers, *before, *found)

        return work

    def flush(self, times: int = 1, tries: int = 1) -> Protocol:
        """A flusher that makes ``times`` passes over the items."""
        names = [str(item) for item in self.items]

        async def work(io: SimPort) -> None:
            shard = self.own()
            for _ in range(times):
                await retried(tries, flush_items, io, shard, names)

        return work

    def flush_due(self, times: int = 1, tries: int = 1) -> Protocol:
        """A flusher that polls for due items ``times`` times."""

        async def work(io: SimPort) -> None:
            shard = self.own()
            for _ in range(times):
                await retried(tries, flush_due, io, shard)

        return work

    def audits(self, tries: int = 1) -> Protocol:
        """An audit of item 1, which must find no differences."""

        async def work(io: SimPort) -> None:
            if (await retried(tries, audit.audit_items, io, self.own(), ["1"], False))["1"]:
                await io.call(self.fail, "an audit gave a false alarm")

        return work

    def commits(self, item: int, user: int, liked: bool) -> Protocol:
        """One client that waits until its like is in SQL, in a group of one.

        With the ``Grouping`` store it first acts as the shared committer. It takes no turn, so the
        safety of that path is explored with any number of committers at once.
        """

        def acknowledged() -> None:
            self.confirmed(item, user, liked)

        async def work(io: SimPort) -> bool:
            shard = self.own()

            async def join(request: durable.ChangeRequest) -> durable.ChangeResult:
                results, _ = await durable.commit_group(io, shard, [request])
                return results[0]

            async def share(change: committer.AppliedChange) -> str:
                outcome, done = await committer.commit_together(io, Shards([shard]), [change])
                await acknowledge(io, done)
                return outcome

            request, send = (
                durable.ChangeRequest(str(item), str(user), liked),
                protocol.send_changes,
            )
            if isinstance(self.store, Grouping):
                result = await committer.set_shared(io, shard, request, send, share, join)
            else:
                result = await durable.set_committed(io, shard, request, join)
            await io.call(acknowledged)
            return result.changed

        return work

    def delete_item(self, item: int = 1) -> Protocol:
        """The application deletes an item in SQL."""

        def delete() -> None:
            self.store.put_item(item, None)
            acknowledged = self.truth.state
            self.truth.state = acknowledged._replace(deleted=True)

        async def work(io: SimPort) -> None:
            await io.call(delete)

        return work

    def forget(self, tries: int = 1, rejected: bool = False) -> Protocol:
        """The application calls ``delete_item``. With ``rejected``, the SQL deletion fails."""

        def remove() -> None:
            if rejected:
                raise Unavailable("the database rejected the deletion")
            self.store.put_item(1, None)
            self.truth.state = self.truth.state._replace(deleted=True)

        def forgotten() -> None:
            self.truth.state = self.truth.state._replace(forgotten=True)

        async def work(io: SimPort) -> None:
            await retried(tries, lifecycle.delete_item, io, self.own(), "1", remove)
            await io.call(forgotten)

        return work

    def insert(self, user: int) -> None:
        """Insert a like of item 1 directly in SQL, unless the item is deleted."""
        if (row := self.store.state.item(1)) is not None:
            self.store.put_item(1, ItemRow(row.count + 1, row.likers | {user}, row.version))
            truth = self.truth.state
            self.truth.state = truth.with_likes(truth.likes | {(1, user)}, outside=True)

    def outside(self, user: int = 9, tries: int = 1) -> Protocol:
        """The application inserts a row directly and then invalidates the item."""

        async def work(io: SimPort) -> None:
            await io.call(self.insert, user)
            await retried(tries, lifecycle.invalidate, io, self.shard, "1")

        return work

    # The truth

    def fail(self, violation: str) -> None:
        self.truth.state = self.truth.state._replace(violation=violation)

    def confirmed(self, item: int, user: int, liked: bool) -> None:
        pair = (item, user)
        truth, row = self.truth.state, self.store.state.item(item)
        has_row = row is not None and user in row.likers
        refused = liked and pair in dict(self.store.state.aside)
        if ((pair in truth.likes) == liked or refused) and liked != has_row:
            truth = truth._replace(
                violation=f"confirmed that {pair}={liked} is in SQL, which has {has_row}"
            )
        elif (pair in truth.likes) == liked:
            committed = tuple(sorted({**dict(truth.committed), pair: liked}.items()))
            truth = truth._replace(committed=committed)
        self.truth.state = truth

    def on_invalidate(self, *_: Any) -> None:
        self.truth.state = self.truth.state._replace(outside=False)

    def on_commit(self, name: str, call: Any, done: Any) -> None:
        """Remove dead-lettered likes from the truth. The cache is invalidated next."""
        truth, gone = self.truth.state, {(letter.item, letter.user) for letter in done.poison}
        if truth.likes & gone or (gone and truth.lost):
            self.truth.state = truth.with_likes(truth.likes - gone, outside=True)

    def on_set(self, name: str, call: Any, answers: Any) -> None:
        changes = zip(call.args[6::3], call.args[7::3], strict=True)
        for (user_field, want), answer in zip(changes, answers, strict=False):
            self.was_set(int(call.args[1]), int(user_field[1:]), want[0] == "1", answer)

    def was_set(self, item: int, user: int, liked: bool, answer: Any) -> None:
        if not isinstance(answer, Done | Same):
            return
        truth, pair = self.truth.state, (item, user)
        if not truth.exempt and isinstance(answer, Same) != ((pair in truth.likes) == liked):
            truth = truth._replace(violation=f"{answer} for {pair}, truth {sorted(truth.likes)}")
        if isinstance(answer, Done):
            committed = tuple(entry for entry in truth.committed if entry[0] != pair)
            likes = truth.likes | {pair} if liked else truth.likes - {pair}
            truth = truth.with_likes(likes, committed=committed)
        if truth.lost:
            acknowledged = {**dict(truth.acknowledged), pair: liked}
            truth = truth._replace(acknowledged=tuple(sorted(acknowledged.items())))
        self.truth.state = truth
        if not truth.exempt and answer.count != sum(other == item for other, _ in truth.likes):
            self.fail(f"returned a count of {answer.count}, truth {sorted(truth.likes)}")

    def on_journal_lost(self, *_: Any) -> None:
        """After a journal is lost, the head shows changes that will never reach SQL."""
        self.truth.state = self.truth.state._replace(lost=True, outside=True, acknowledged=())

    def on_loss(self, *_: Any) -> None:
        self.truth.state = self.truth.state._replace(lost=True, acknowledged=())

    # Invariants

    def contradiction(self, view: View, likes: Likes) -> str | None:
        """Describe how the cached state of the current epoch contradicts ``likes``, or return None."""
        record = view.value(self.keys.epoch_record, {})
        for item in self.items if record.get("id") == view.server.identity else ():
            likers = {user for liked_item, user in likes if liked_item == item}
            if wrong := cached.contradiction(view, self.keys, str(item), record["e"], likers):
                return f"item {item} {wrong}, likers are {sorted(likers)}"
        return None

    def expected_likes(self, view: View) -> frozenset[tuple[int, int]]:
        """Return the likes in SQL with the journal applied."""
        tables = self.store.state
        likes = {(item, user) for item, row in tables.items for user in row.likers}
        for item in self.items:
            for name, version in view.value(self.keys.journal(str(item)), {}).items():
                pair = (item, int(name[1:]))
                (likes.add if version[0] == "1" else likes.discard)(pair)
        return frozenset(likes)

    def invariant(self, view: View) -> str | None:
        truth = self.truth.state
        if truth.violation or self.order_violation.state:
            return truth.violation or self.order_violation.state
        if truth.forgotten and cached.has_count(view, self.keys, "1"):
            return "a forgotten item is cached"
        if truth.forgotten and self.keys.journal("1") in view.keys:
            return "a forgotten item has pending changes"
        if truth.deleted or truth.outside:
            return None
        expected = self.expected_likes(view) - {pair for pair, _ in self.store.state.aside}
        if violation := self.contradiction(view, expected):
            return f"cache against SQL and journal: {violation}"
        if truth.lost:
            return None
        if violation := self.contradiction(view, truth.likes):
            return f"cache: {violation}"
        for item in map(str, self.items):
            if wrong := cached.wrong_lifetime(view, self.keys, item):
                return f"item {item}: {wrong}"
            if self.keys.journal(item) not in view.keys:
                continue
            if item not in view.value(self.keys.due, {}):
                return f"item {item} is dirty and not due: nobody would flush it"
            if item not in view.value(self.keys.since, {}):
                return f"item {item} is dirty and has no dirty time"
        record = view.keys.get(self.keys.epoch_record)
        if record is not None and record.volatile:
            return "the epoch record can expire"
        return None

    def misleads_an_idle_reader(self, view: View) -> str | None:
        """Check item 1 as a process sees it that has not noticed the end of the first epoch."""
        likers = {user for _, user in self.truth.state.likes}
        wrong = next(cached.in_head(view, self.keys, "1", str(self.epoch), likers), None)
        return wrong and f"at the first epoch, item 1 {wrong}, likers are {sorted(likers)}"

    def no_rejected_like_is_cached(self, view: View) -> str | None:
        """Check that the cache no longer shows a rejected like."""
        shown = self.truth.state.outside and cached.has_count(view, self.keys, "1")
        return "the cache still shows what SQL refused" if shown else None

    async def heal(self, io: SimPort) -> Any:
        """Recover as the next process would: drain, read and audit."""
        shard = self.own(self.recovery_shard)
        for _ in range(12):
            items = await dirty_items(io, shard)
            if not items:
                break
            await flush_items(io, shard, items)
        answers = await self.read_page(io, shard, 1)
        for item in map(str, self.items):
            found = (await audit.audit_items(io, shard, [item], False))[item]
            if found and not self.truth.state.exempt:
                return found
        pairs = zip(self.items, answers, strict=True)
        return tuple((item, *(answer or (None, 0))) for item, answer in pairs)

    def healed(self, view: View) -> str | None:
        truth, tables = self.truth.state, self.store.state
        for item in self.items:
            if journal := view.value(self.keys.journal(str(item))):
                return f"item {item} is not drained: {journal}"
        if left := view.value(self.keys.due):
            return f"due, and nothing to flush: {left}"
        rows = frozenset((item, user) for item, row in tables.items for user in row.likers)
        for item, row in tables.items:
            if row.count != len(row.likers):
                return f"like_count of item {item} is {row.count}, rows are {sorted(row.likers)}"
        if truth.deleted:
            # A direct deletion stays cached until the head expires, but no row may return.
            returned = tables.item(1) is not None and truth.forgotten
            return f"rows of a deleted item: {sorted(rows)}" if returned else None
        expected_likes = truth.likes - {pair for pair, _ in tables.aside}
        if not truth.lost and rows != expected_likes:
            return f"SQL has {sorted(rows)}, truth is {sorted(expected_likes)}"
        for (item, user), liked in truth.committed:
            if ((item, user) in rows) != liked:
                return f"committed {user} on {item} {liked} was undone; SQL has {sorted(rows)}"
        for (item, user), liked in truth.acknowledged:
            if (item, user) in dict(tables.aside):
                continue
            if ((item, user) in rows) != liked:
                return (
                    f"acknowledged after the loss: {user} on {item} {liked}; SQL has {sorted(rows)}"
                )
        if truth.outside:
            return None
        if violation := self.contradiction(view, rows):
            return f"cache: {violation}"
        if isinstance(view.results["heal"], list):
            return f"audit {view.results['heal']}"
        for item, liked, count in view.results["heal"]:
            likers = {user for liked_item, user in rows if liked_item == item}
            exists = tables.item(item) is not None
            if (liked, count) != (1 in likers if exists else None, len(likers)):
                return f"a reader saw {liked}, {count}; SQL has {sorted(rows)}"
        return None

    def _setup(self) -> list[Sequence[Any]]:
        if self.known is None:
            return []
        record = ("e", self.epoch, "f", FENCE, "s", 0, "id", IDENTITY, "v", "2")
        commands: list[Sequence[Any]] = [("HSET", self.keys.epoch_record, *record)]
        buckets = {"counted": 0, "large": 0, "warm": 1, "split": 2}.get(self.start)
        for item, likers in self.items.items() if buckets is not None else ():
            commands += cached.commands(self.keys, str(item), self.epoch, likers, buckets)
        if self.start == "inline":
            for item, likers in self.items.items():
                commands += cached.inline_commands(self.keys, str(item), self.epoch, likers)
        return commands

    def scenario(
        self,
        environment: Mapping[str, Move] | None = None,
        *,
        faults: Faults | None = None,
        crashes: Sequence[str] = (),
        setup: Sequence[Sequence[Any]] = (),
        **actors: Protocol,
    ) -> Scenario:
        """Build a scenario with all the invariants of this world."""
        return Scenario(
            actors=actors,
            environment=environment or {},
            cells=[self.store, self.truth, self.applied, self.order_violation],
            setup=[*self._setup(), *setup],
            faults=faults or Faults(times=0),
            crashes=frozenset(crashes),
            invariant=self.invariant,
            heal=self.heal,
            healed=self.healed,
            observe={
                "set": self.on_set,
                "commit": self.on_commit,
                "invalidate": self.on_invalidate,
                **dict.fromkeys(("flushall", "restart", "failover", "delete"), self.on_loss),
            },
        )


def with_invariant(
    scenario: Scenario, check: Check | None = None, *cells: Cell[Any], **observe: Observer
) -> Scenario:
    """Add an invariant and its cells to a scenario. The observers replace those of their steps."""
    before = scenario.invariant
    if check is not None:
        scenario.invariant = lambda view: before(view) or check(view)
    scenario.cells = [*scenario.cells, *cells]
    scenario.observe = {**scenario.observe, **observe}
    return scenario


def without(verbs: str, *cuts: tuple[str, str]) -> Scripts:
    """Mutate the scripts named in ``verbs``, such as ``begin+fill``. Every cut must match."""
    scripts, left = SCRIPTS, set(cuts)
    for verb in verbs.split("+"):
        script = getattr(SCRIPTS, verb)
        text = script.plain
        for old, new in cuts:
            if old in text:
                left.discard((old, new))
                text = text.replace(old, new)
        scripts = replace(scripts, **{verb: script.with_text(text)})
    assert not left, f"{verbs} do not hold {left}"
    return scripts
