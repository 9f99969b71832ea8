"""The explorer's model of a like cache: one shard, the real scripts and an in-memory store.

``Truth`` tracks the acknowledged changes. The cache may lack a value but must never contradict
them. If all actors crash in any state, the next flusher must bring SQL in line with them.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Coroutine, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

from fencepost._core.keys import field_of, like_shard
from fencepost.errors import OutcomeUnknown, Unavailable
from fencepost.likes.options import LikeOptions
from fencepost.likes.protocol import audit, committer, durable, lifecycle, misses, packing
from fencepost.likes.protocol import state as protocol
from fencepost.likes.protocol.load import load_many
from fencepost.likes.protocol.pages import Misses, PageReader
from fencepost.likes.protocol.rows import read_rows_and_likers
from fencepost.likes.protocol.shard import LoadRequest
from fencepost.likes.protocol.state import Shard, ShardEpoch
from fencepost.likes.scripts import SCRIPTS, Done, Same, Scripts
from fencepost.likes.store import Committed, ItemBatch, ShardId
from fencepost.testing import Cell, Faults, Move, Scenario, SimPort, View
from fencepost.testing.models.likes import ItemRow, ModelLikes, ShardRow
from fencepost.testing.models.loads import load_with_likers, read_through

Protocol = Callable[[SimPort], Coroutine[Any, Any, Any]]
SCOPE = "likes:n:000"
IDENTITY = "a0:b0"
FENCE = 20  # Not 0, so that a counter which restarts is detected.


class Truth(NamedTuple):
    """The acknowledged likes. After a data loss, only later acknowledgements are binding."""

    likes: frozenset[tuple[int, int]]
    lost: bool = False
    acknowledged: tuple[tuple[tuple[int, int], bool], ...] = ()
    violation: str = ""
    deleted: bool = False
    forgotten: bool = False
    committed: tuple[
        tuple[tuple[int, int], bool], ...
    ] = ()  # Confirmed as committed, and unchanged since.
    seen: frozenset[frozenset[tuple[int, int]]] = frozenset()  # The likes during a reader's call.
    outside: bool = False  # SQL was written directly, and the item is not invalidated yet.

    @property
    def exempt(self) -> bool:
        """Whether the cache may differ from this for now."""
        return self.lost or self.deleted or self.outside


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


class Grouping(ModelLikes):
    """A store with the methods that a shared committer needs."""

    def commit_many(self, requests: Sequence[Any]) -> tuple[Committed, ...]:
        return tuple(self.commit(*request) for request in requests)

    def snapshot_many(self, requests: Sequence[Any]) -> tuple[Any, ...]:
        return tuple(self.snapshot(*request) for request in requests)


class TinySizes(packing.Sizes):
    """Makes a load of two likers take several queries and several pieces."""

    page = bucket = piece = 1


def unpacked(header: Mapping[str, str]) -> dict[str, str]:
    """Return the ordinary header that is equivalent to a packed one."""
    plain = {**header, "#e": header["#e"][:-1]}
    state, _, buckets = plain.pop("#full", "").partition(" ")
    if state != "packed":
        return plain
    ids = "".join(header.get(f"#{number}", "") for number in range(int(buckets))).split()
    return {"#full": "1", **{f"u{user}": "1" for user in ids}, **plain}


class LikesWorld:
    """One shard and its actors.

    Args:
        items: The initial likers of each item. Nothing is cached.
        full: Whether items are loaded whole or per user.
        scripts: The scripts, possibly mutated.
        model: The store class, possibly mutated.
        opened: Whether the shard starts open.
        witness: Whether to check that SQL never returns to an older version.
        likes_load_likers: Whether a like loads its item as a background load does, which is also
            what release 0.4.0 does. Otherwise it loads only the count and its own row.
        **options: Arguments for ``LikeOptions``.
    """

    def __init__(
        self,
        items: Mapping[int, Sequence[int]] | None = None,
        *,
        full: bool = True,
        scripts: Scripts = SCRIPTS,
        model: type[ModelLikes] = ModelLikes,
        opened: bool = True,
        witness: bool = False,
        likes_load_likers: bool = True,
        **options: Any,
    ) -> None:
        self.items = {1: (1,)} if items is None else dict(items)
        self.applied: Cell[Any] = Cell(())
        self.order_violation = Cell("")
        if witness:
            model = type(model.__name__, (Witness, model), {})
        self.store = model(dict(self.items), {SCOPE: 1} if opened else None)
        if opened:
            shards = ((SCOPE, ShardRow(1, FENCE)),)
            self.store.state = self.store.state._replace(shards=shards)
        if isinstance(self.store, Witness):
            self.store.applied, self.store.order_violation = self.applied, self.order_violation
        keys = like_shard("t", "n", 0)
        rounds = options.pop("rounds", 3)
        settings = LikeOptions(**{"shards": 1, "full_max": 100 if full else 0, **options})
        production_options = replace(settings)
        # Fewer attempts keep the state space small, and giving up is a valid outcome.
        object.__setattr__(settings, "rounds", rounds)
        self.shard = Shard(
            "n",
            keys,
            ShardId("likes:n", 0, 1),
            self.store,
            settings,
            scripts=scripts,
            shared_load=load_with_likers if likes_load_likers else None,
        )
        self.recovery_shard = replace(self.shard, options=production_options)
        self.keys = keys
        self.known = ShardEpoch("1", IDENTITY) if opened else None
        self.opened = opened
        self.truth = Cell(
            Truth(frozenset((item, user) for item, users in self.items.items() for user in users))
        )

    # -- actors

    def sets(
        self, *wanted: tuple[int, int, bool], tries: int = 1, known: ShardEpoch | None = None
    ) -> Protocol:
        """One client that likes and unlikes, one after the other; a lost reply is tried again."""

        async def work(io: SimPort) -> tuple[bool, ...]:
            epoch, answers = known or self.known, []
            for item, user, liked in wanted:
                for left in reversed(range(tries)):
                    try:
                        result, epoch = await protocol.set_like(
                            io, self.shard, epoch, str(item), str(user), liked
                        )
                    except (OutcomeUnknown, Unavailable):
                        if not left:
                            raise
                        continue
                    answers.append(result.changed)
                    break
            return tuple(answers)

        return work

    def merged(
        self, *wanted: tuple[int, bool], item: int = 1, tries: int = 1, load_first: bool = True
    ) -> Protocol:
        """Several callers that share one merged call. ``load_first`` loads the item first."""
        changes = [(field_of(str(user)), "1" if liked else "0") for user, liked in wanted]

        async def reply(answer: Any) -> Any:
            return answer

        async def work(io: SimPort) -> tuple[bool, ...]:
            answers: Sequence[Any] = ()
            for left in reversed(range(tries)):
                try:
                    if load_first:
                        user_key = str(wanted[0][0])
                        await read_through(io, self.shard, self.known, str(item), user_key)
                    answers = await protocol.send_changes(
                        io, self.shard, self.known or ShardEpoch("", ""), str(item), changes
                    )
                except (OutcomeUnknown, Unavailable):
                    if not left:
                        raise
                    continue
                break
            results = []
            for (user, liked), answer in zip(wanted, answers, strict=True):
                first = [answer]

                def put(io: Any, *change: Any, first: list[Any] = first) -> Any:
                    return reply(first.pop()) if first else protocol.send_change(io, *change)

                result, _ = await protocol.set_like(
                    io, self.shard, self.known, str(item), str(user), liked, put
                )
                results.append(result.changed)
            return tuple(results)

        return work

    def status(self, user: int | None = 1, item: int = 1, tries: int = 1) -> Protocol:
        """One reader that loads what it misses."""

        async def work(io: SimPort) -> Any:
            for left in reversed(range(tries)):
                try:
                    user_key = None if user is None else str(user)
                    result, _ = await read_through(io, self.shard, self.known, str(item), user_key)
                    return (result.liked, result.count)
                except (OutcomeUnknown, Unavailable):
                    if not left:
                        raise
            return None

        return work

    def load_batch(self, *pairs: tuple[int, int]) -> Protocol:
        """Load several (item, user) pairs in one batch."""

        async def work(io: SimPort) -> None:
            await load_many(
                io,
                [LoadRequest(self.shard, self.known, str(item), str(user)) for item, user in pairs],
                read_rows_and_likers,
            )

        return work

    def pack(self, item: int = 1) -> Protocol:
        """The background load of a popular item, with unlimited memory."""

        async def reserve(size: int) -> bool:
            return True

        async def work(io: SimPort) -> bool:
            return await packing.pack(io, self.shard, self.known, str(item), 2, reserve, TinySizes)

        return work

    def load(self, item: int = 1) -> Protocol:
        """A background load."""

        async def work(io: SimPort) -> None:
            await load_with_likers(io, LoadRequest(self.shard, self.known, str(item), None))

        return work

    def page(self, user: int = 1) -> Protocol:
        """One reader of all items, which answers misses from SQL. A scenario can have only one."""

        def begin() -> None:
            self.truth.state = self.truth.state._replace(seen=frozenset({self.truth.state.likes}))

        def end(*answers: Any) -> None:
            truth = self.truth.state
            always, ever = frozenset.intersection(*truth.seen), frozenset.union(*truth.seen)
            self.truth.state = truth._replace(seen=frozenset())
            for item, answer in zip(self.items, answers, strict=True):
                low, high = (sum(pair[0] == item for pair in pairs) for pairs in (always, ever))
                if answer is None:
                    possible = truth.deleted
                else:
                    states = {(item, user) in always, (item, user) in ever}
                    possible = truth.exempt or (answer[0] in states and low <= answer[1] <= high)
                if not possible:
                    violation = f"read {answer} of item {item}, truth {sorted(truth.likes)}"
                    self.truth.state = truth._replace(violation=violation)

        async def work(io: SimPort) -> None:
            async def look_up(lookup: misses.Lookup) -> Any:
                return (await reader.look_up(io, [lookup]))[0]

            shared = Misses(look_up, partial(load_many, io), lambda *_: None)
            reader = PageReader([self.shard], [self.known], shared, False)
            reader._packed.update(map(str, self.items))  # Use the script, as a longer page does.
            await io.call(begin)
            found = await reader.read(io, [str(item) for item in self.items], str(user))
            await io.call(end, *(status and (status.liked, status.count) for status in found))

        return work

    def flush(self, times: int = 1, items: Sequence[int] = (), tries: int = 1) -> Protocol:
        """A flusher that makes ``times`` passes over the items."""
        names = [str(item) for item in items or self.items]

        async def work(io: SimPort) -> tuple[int, ...]:
            epoch, entries = self.known, []
            for _ in range(times):
                for left in reversed(range(tries)):
                    try:
                        report, epoch = await protocol.flush_items(io, self.shard, epoch, names)
                    except (OutcomeUnknown, Unavailable):
                        if not left:
                            raise
                        continue
                    entries.append(report.entries)
                    break
            return tuple(entries)

        return work

    def flush_due(self, times: int = 1, tries: int = 1) -> Protocol:
        """A flusher that polls for due items ``times`` times."""

        async def work(io: SimPort) -> int:
            epoch, entries = self.known, 0
            for _ in range(times):
                for left in reversed(range(tries)):
                    try:
                        report, _, epoch = await protocol.flush_due(io, self.shard, epoch)
                    except (OutcomeUnknown, Unavailable):
                        if not left:
                            raise
                        continue
                    entries += report.entries
                    break
            return entries

        return work

    def audits(self, item: int = 1, tries: int = 1) -> Protocol:
        """An audit, which must find no differences."""

        def alarm() -> None:
            self.truth.state = self.truth.state._replace(violation="an audit gave a false alarm")

        async def work(io: SimPort) -> int:
            for left in reversed(range(tries)):
                try:
                    found, _ = await audit.audit_item(io, self.shard, self.known, str(item))
                except (OutcomeUnknown, Unavailable):
                    if not left:
                        raise
                    continue
                if found:
                    await io.call(alarm)
                return len(found)
            return 0

        return work

    def commits(self, item: int, user: int, liked: bool) -> Protocol:
        """One client that waits until its like is in SQL, in a group of one.

        With the ``Grouping`` store it first acts as the shared committer. It takes no turn, so the
        safety of that path is explored with any number of committers at once.
        """
        pair = (item, user)

        def acknowledged() -> None:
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

        async def work(io: SimPort) -> bool:
            async def join(request: durable.ChangeRequest) -> durable.ChangeResult:
                results, _, _ = await durable.commit_group(io, self.shard, self.known, [request])
                return results[0]

            async def share(change: committer.AppliedChange) -> str:
                outcome, done = await committer.commit_together(
                    io, [self.shard], [self.known], [change]
                )
                await committer.acknowledge_all(io, done)
                return outcome

            change = str(item), str(user), liked
            if isinstance(self.store, Grouping):
                request, send = durable.ChangeRequest(*change), protocol.send_change
                result, _ = await committer.set_shared(
                    io, self.shard, self.known, request, send, share, join
                )
            else:
                result, _ = await durable.set_committed(io, self.shard, self.known, *change, join)
            await io.call(acknowledged)
            return result.changed

        return work

    def late_opener(self, user: int = 1, item: int = 1) -> Protocol:
        """A caller that writes its epoch record after others have started a later epoch."""

        async def work(io: SimPort) -> Any:
            await io.run(
                self.shard.scripts.open((self.keys.epoch_record,), ("", 0, IDENTITY), IDENTITY)
            )
            older = ShardEpoch("0", IDENTITY)
            result, _ = await read_through(io, self.shard, older, str(item), str(user))
            return (result.liked, result.count)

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

    def forget(self, item: int = 1, tries: int = 1, rejected: bool = False) -> Protocol:
        """The application calls ``forget_item``. With ``rejected``, the SQL deletion fails."""

        def delete() -> None:
            if rejected:
                raise Unavailable("the database rejected the deletion")
            self.store.put_item(item, None)
            self.truth.state = self.truth.state._replace(deleted=True)

        def forgotten() -> None:
            self.truth.state = self.truth.state._replace(forgotten=True)

        async def work(io: SimPort) -> None:
            for left in reversed(range(tries)):
                try:
                    await lifecycle.forget_item(io, self.shard, self.known, str(item), delete)
                except (OutcomeUnknown, Unavailable):
                    if not left:
                        raise
                    continue
                await io.call(forgotten)
                break

        return work

    def evict(self, user: int = 1, item: int = 1, tries: int = 1) -> Protocol:
        """A process drops a clean state to bound the header's memory."""

        async def work(io: SimPort) -> None:
            keys = (self.keys.header(str(item)), self.keys.journal(str(item)))
            for left in reversed(range(tries)):
                try:
                    await io.run(self.shard.scripts.evict(keys, [f"u{user}"]))
                except (OutcomeUnknown, Unavailable):
                    if not left:
                        raise
                    continue
                break

        return work

    def outside(self, user: int = 9, item: int = 1, tries: int = 1) -> Protocol:
        """The application inserts a row directly and then invalidates the item."""

        def insert() -> None:
            row = self.store.state.item(item)
            if row is None:  # it was deleted before
                return
            self.store.put_item(item, ItemRow(row.count + 1, row.likers | {user}, row.version))
            truth = self.truth.state
            self.truth.state = truth._replace(likes=truth.likes | {(item, user)}, outside=True)

        async def work(io: SimPort) -> None:
            await io.call(insert)
            for left in reversed(range(tries)):
                try:
                    await lifecycle.invalidate(io, self.shard, str(item))
                except (OutcomeUnknown, Unavailable):
                    if not left:
                        raise
                    continue
                break

        return work

    # -- the truth

    def _on_invalidate(self, name: str, call: Any, answer: Any) -> None:
        self.truth.state = self.truth.state._replace(outside=False)

    def _on_commit(self, name: str, call: Any, done: Any) -> None:
        """Remove dead-lettered likes from the truth. The cache is invalidated next."""
        if done.poison:
            truth, gone = self.truth.state, {(letter.item, letter.user) for letter in done.poison}
            self.truth.state = truth._replace(likes=truth.likes - gone, outside=True)

    def on_set(self, name: str, call: Any, answer: Any) -> None:
        self._was_set(int(call.args[1]), int(call.args[2][1:]), call.args[3][0] == "1", answer)

    def _on_set_many(self, name: str, call: Any, answers: Any) -> None:
        changes = list(zip(call.args[3::2], call.args[4::2], strict=True))
        answers = answers if len(answers) == len(changes) else answers * len(changes)
        for (user_field, want), answer in zip(changes, answers, strict=True):
            self._was_set(int(call.args[1]), int(user_field[1:]), want[0] == "1", answer)

    def _was_set(self, item: int, user: int, liked: bool, answer: Any) -> None:
        truth = self.truth.state
        pair = (item, user)
        if isinstance(answer, Done):
            likes = truth.likes | {pair} if liked else truth.likes - {pair}
            committed = tuple(entry for entry in truth.committed if entry[0] != pair)
            seen = truth.seen and truth.seen | {likes}
            truth = truth._replace(likes=likes, committed=committed, seen=seen)
        elif isinstance(answer, Same) and not truth.exempt and (pair in truth.likes) != liked:
            truth = truth._replace(
                violation=f"replied that {pair} was already {liked}, truth {sorted(truth.likes)}"
            )
        if isinstance(answer, (Done, Same)) and truth.lost:
            truth = truth._replace(
                acknowledged=tuple(sorted({**dict(truth.acknowledged), pair: liked}.items()))
            )
        if isinstance(answer, (Done, Same)) and not truth.exempt:
            count = sum(liked_item == item for liked_item, _ in truth.likes)
            if answer.count != count:
                truth = truth._replace(
                    violation=f"returned a count of {answer.count}, truth {sorted(truth.likes)}"
                )
        self.truth.state = truth

    def _on_read(self, name: str, call: Any, fields: Any) -> None:
        truth = self.truth.state
        if truth.exempt:
            return
        if fields[2] is not None:  # a tombstone
            return
        item, user_fields = int(call.args[1].rpartition(":")[2]), call.args[6:]
        reply = protocol.read_header(fields, ShardEpoch("1", IDENTITY))
        self._was_read(name, item, user_fields, reply)

    def _on_page(self, name: str, call: Any, words: Any) -> None:
        for key, word in zip(call.keys, words, strict=True):
            item = int(key.rpartition(":")[2])
            self._was_read(name, item, json.loads(call.args[1])[0], protocol.read_answer(word))

    def _was_read(self, name: str, item: int, user_fields: Sequence[str], reply: Any) -> None:
        truth = self.truth.state
        if truth.exempt or not isinstance(reply, protocol.LikeStatus):
            return
        liked = bool(user_fields) and (item, int(user_fields[0][1:])) in truth.likes
        count = sum(liked_item == item for liked_item, _ in truth.likes)
        if (reply.liked, reply.count) != (liked, count):
            self.truth.state = truth._replace(
                violation=f"{name} read {reply}, truth {sorted(truth.likes)}"
            )

    def on_journal_lost(self, name: str, call: Any, answer: Any) -> None:
        """After a journal is lost, the header shows changes that will never reach SQL."""
        self.truth.state = self.truth.state._replace(lost=True, outside=True, acknowledged=())

    def on_loss(self, name: str, call: Any, answer: Any) -> None:
        self.truth.state = self.truth.state._replace(lost=True, acknowledged=())

    # Invariants

    def headers(self, view: View, likes: frozenset[tuple[int, int]]) -> str | None:
        """Describe how a valid header contradicts ``likes``, or return None."""
        record = view.value(self.keys.epoch_record, {})
        for item in self.items:
            header = view.value(self.keys.header(str(item)))
            if header is not None and header.get("#e", "").endswith("p"):
                header = unpacked(header)
            if header is None or header.get("#e") != record.get("e") or "#gone" in header:
                continue
            if record.get("id") != view.server.identity:
                continue
            likers = {user for liked_item, user in likes if liked_item == item}
            if "#n" not in header:
                return f"a header without a count: {header}"
            if int(header["#n"]) != len(likers):
                return f"count of item {item} is {header['#n']}, likers are {sorted(likers)}"
            known = {
                int(name[1:]): state == "1" for name, state in header.items() if name[0] == "u"
            }
            for user, liked in known.items():
                if liked != (user in likers):
                    return f"item {item} says {user}={liked}, likers are {sorted(likers)}"
            if "#full" in header and (
                missing := likers - {user for user, liked in known.items() if liked}
            ):
                return f"item {item} is full and lacks {sorted(missing)}"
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
        if truth.deleted or truth.outside:
            return None
        if violation := self.headers(view, self.expected_likes(view)):
            return f"cache against SQL and journal: {violation}"
        if truth.lost:
            return None
        if violation := self.headers(view, truth.likes):
            return f"cache: {violation}"
        for item in self.items:
            header = view.keys.get(self.keys.header(str(item)))
            journal = view.keys.get(self.keys.journal(str(item)))
            if journal is None:
                if header is not None and not header.volatile:
                    return f"item {item} is clean and its header never expires: {header.value}"
                continue
            if journal.volatile:
                return f"the journal of item {item} can expire"
            if header is not None and header.volatile and header.value.get("#n"):
                return f"item {item} is dirty and its header can expire"
            if str(item) not in view.value(self.keys.due, {}):
                return f"item {item} is dirty and not due: nobody would flush it"
            if str(item) not in view.value(self.keys.since, {}):
                return f"item {item} is dirty and has no dirty time"
        record = view.keys.get(self.keys.epoch_record)
        if record is not None and record.volatile:
            return "the epoch record can expire"
        return None

    def no_rejected_like_is_cached(self, view: View) -> str | None:
        """Check that the cache no longer shows a rejected like."""
        if self.truth.state.outside and view.value(self.keys.header("1")):
            return f"the cache still shows what SQL refused: {view.value(self.keys.header('1'))}"
        return None

    async def heal(self, io: SimPort) -> tuple[Any, ...]:
        """Recover as the next process would: drain, read and audit."""
        shard, epoch = self.recovery_shard, self.known
        for _ in range(12):
            items = await protocol.dirty_items(io, shard)
            if not items:
                break
            _, epoch = await protocol.flush_items(io, shard, epoch, items)
        seen, epoch = [], self.known
        for item in self.items:
            try:
                result, epoch = await read_through(io, shard, epoch, str(item), "1")
            except LookupError:
                seen.append((item, None, 0))
            else:
                seen.append((item, result.liked, result.count))
            found, _ = await audit.audit_item(io, shard, self.known, str(item))
            if found and not self.truth.state.exempt:
                return found
        return tuple(seen)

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
            # A direct deletion stays cached until the header expires, but no row may return.
            if tables.item(1) is not None and truth.forgotten:
                return f"rows of a deleted item: {sorted(rows)}"
            shown = "#n" in view.value(self.keys.header("1"), {})
            return "a forgotten item is shown" if truth.forgotten and shown else None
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
        if violation := self.headers(view, rows):
            return f"cache: {violation}"
        if isinstance(view.results["heal"], list):
            return f"audit {view.results['heal']}"
        for item, liked, count in view.results["heal"]:
            likers = {user for liked_item, user in rows if liked_item == item}
            exists = tables.item(item) is not None
            if (liked, count) != (1 in likers if exists else None, len(likers)):
                return f"a reader saw {liked}, {count}; SQL has {sorted(rows)}"
        return None

    def scenario(
        self,
        environment: Mapping[str, Move] | None = None,
        *,
        faults: Faults | None = None,
        crashes: Sequence[str] = (),
        setup: Sequence[Sequence[Any]] = (),
        preemptions: int | None = None,
        **actors: Protocol,
    ) -> Scenario:
        """Build a scenario with all the invariants of this world."""
        epoch_record = (
            [("HSET", self.keys.epoch_record, "e", 1, "f", FENCE, "s", 0, "id", IDENTITY)]
            if self.opened
            else []
        )
        return Scenario(
            actors=actors,
            environment=environment or {},
            cells=[self.store, self.truth, self.applied, self.order_violation],
            setup=[*epoch_record, *setup],
            faults=faults or Faults(times=0),
            crashes=frozenset(crashes),
            preemptions=preemptions,
            invariant=self.invariant,
            heal=self.heal,
            healed=self.healed,
            observe={
                "set": self.on_set,
                "set_many": self._on_set_many,
                "commit": self._on_commit,
                "read": self._on_page,
                "hmget": self._on_read,
                "invalidate": self._on_invalidate,
                "flushall": self.on_loss,
                "restart": self.on_loss,
                "failover": self.on_loss,
                "delete": self.on_loss,
            },
        )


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


__all__ = ["IDENTITY", "SCOPE", "SCRIPTS", "LikesWorld", "Truth", "without"]
