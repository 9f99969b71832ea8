"""The explorer's model of a reaction cache with one item. A kind is a letter.

``Truth.likes`` and ``ItemRow.likers`` hold (user, kind) pairs here. The checks do not use the product's
functions for changes, so a fault in those is found too.
"""

import re
from collections import Counter
from dataclasses import replace

from fencepost.journal.protocol import ShardEpoch
from fencepost.likes.kinds import Kinds
from fencepost.likes.pending import KindsBy, Tally
from fencepost.likes.protocol.load_buckets import Sizes
from fencepost.likes.records import change_in, new_snapshot
from fencepost.likes.scripts import Done, Same
from fencepost.likes.store import Committed
from fencepost.testing import Cell
from likes.explored import cached
from likes.explored.world import FENCE, IDENTITY, LikesWorld, Truth, with_invariant
from support.model_likes import ItemRow, ModelLikes

KINDS = "abc"


def applied(rows, user, change):
    """Return the rows after a user's change."""
    change = change or "0"
    rows = {row for row in rows if row[0] != user or change[0] != "0"}
    for sign, kind in re.findall("([~#])(.)", change):
        (rows.add if sign == "~" else rows.discard)((user, kind))
    return frozenset(rows)


def kinds_of(rows, user):
    return frozenset(kind for each, kind in rows if each == user)


def by_user(rows):
    return KindsBy({user: kinds_of(rows, user) for user, _ in sorted(rows)})


def tally(rows):
    return Tally(Counter(kind for _, kind in rows))


def counts(rows):
    """Return the parts of a head's count."""
    return sorted(f"~{kind}:{number}" for kind, number in tally(rows).kinds.items()) or ["0"]


def words(rows, bucket=0, mask=0):
    """Return the words of a bucket."""
    users = [user for user in by_user(rows) if cached.bucket_of(user, mask) == bucket]
    return ["~".join([str(user), *sorted(kinds_of(rows, user))]) for user in users]


def in_order(found):
    return sorted("~".join(sorted(word.split("~"))) for word in found)


class ModelReactions(ModelLikes):
    """A store with kinds. Its epochs, fences and versions are those of the like store."""

    _kinds = Kinds(str, None, multiple=True)

    @property
    def rows(self):
        return self.state.item(1).likers

    def snapshot(self, place, item, user, full_max):
        likers = by_user(self.rows) if len(self.rows) <= full_max else None
        state = kinds_of(self.rows, user) or False
        return new_snapshot(self.epoch(place), tally(self.rows), likers, state)

    def scan_likers(self, item, limit, after):
        users = by_user(self.rows)
        return users.of([user for user in users if after is None or user > after][:limit])

    def commit(self, place, epoch, fence, batches):
        if (fenced := super().commit(place, epoch, fence, ())).refused or not batches:
            return fenced
        (batch,) = batches
        row = self.state.item(1)
        fresh = [change for change in batch.changes if self.is_fresh(row, change)]
        rows = row.likers
        for change in fresh:
            rows = applied(rows, change.user, change_in(change))
        self.put_item(1, ItemRow(len(rows), rows, self.remembers(row, batch)))
        return Committed("", len(by_user(rows ^ row.likers)), len(batch.changes) - len(fresh))

    def inspect(self, place, epoch, fence, item, users, repair):
        found = super().inspect(place, epoch, fence, item, (), repair)
        liked = by_user({row for row in self.rows if row[0] in users})
        return replace(found, count=tally(self.rows), rows=tally(self.rows), liked=liked)


class ReactionWorld(LikesWorld):
    """``reactions`` has each user's first kinds, such as ``{1: "ab"}``."""

    sizes = Sizes(page=1, bucket=6, piece=1)

    def __init__(self, reactions, *, start, model=ModelReactions, **options):
        rows = frozenset((user, kind) for user, kinds in reactions.items() for kind in kinds)
        super().__init__(
            {1: rows}, start=start, model=model, keep_warm=start == "inline", **options
        )
        self.known = ShardEpoch(str(self.epoch), IDENTITY, "3")
        self.truth = Cell(Truth(rows))
        self.history = Cell(frozenset({rows}))

    def clicks(self, user, *changes, **options):
        return self.sets(*((1, user, change) for change in changes), **options)

    def confirmed(self, item, user, change):
        """No scenario contradicts a committed change, so SQL must keep it from now on."""
        truth = self.truth.state
        self.truth.state = truth._replace(committed=(*truth.committed, (user, change)))

    def page(self, user=1, *, by_kind=False):
        """A reader. Its counts, and the user's kinds, must each have been true during its call.

        With ``by_kind``, each of the user's kinds may be from a different moment.
        """

        def asks():
            self.truth.state = self.truth.state._replace(seen=frozenset({self.truth.state.likes}))

        def answers(mine, found):
            seen = self.truth.state.seen
            self.truth.state = self.truth.state._replace(seen=frozenset())
            for part in map(frozenset, KINDS if by_kind else [KINDS]):
                if mine & part not in [kinds_of(rows, user) & part for rows in seen]:
                    self.fail(f"read the kinds {sorted(mine)}")
            if found not in [repr(tally(rows) or 0) for rows in seen]:
                self.fail(f"read the counts {found}")

        async def work(io):
            await io.call(asks)
            ((mine, count),) = await self.read_page(io, self.shard, user)
            await io.call(answers, mine or frozenset(), repr(count or 0))

        return work

    def on_set(self, name, call, answers):
        for field, want, answer in zip(call.args[6::3], call.args[7::3], answers, strict=False):
            if isinstance(answer, Done | Same):
                self.was_set(1, int(field[1:]), want.rstrip("?"), answer)

    def was_set(self, item, user, change, answer):
        truth = self.truth.state
        rows = applied(truth.likes, user, change)
        later = (*truth.acknowledged, (user, change)) if truth.lost else ()
        self.truth.state = truth.with_likes(rows, acknowledged=later)
        self.history.state |= {rows}
        expected = rows != truth.likes, kinds_of(rows, user) or False, tally(rows)
        if not truth.exempt and (isinstance(answer, Done), answer.state, answer.count) != expected:
            self.fail(f"{answer} for {change}, truth {sorted(rows)}")
        # The entry must carry the click out even if other code has changed the rows.
        for others in ("", KINDS) if answer.version else ():
            saved = applied({(user, kind) for kind in others}, user, answer.version)
            if applied(saved, user, change) != saved:
                self.fail(f"the entry {answer.version} does not cover {change}")

    def expected_likes(self, view):
        rows = self.store.rows
        for field, entry in view.value(self.keys.journal("1"), {}).items():
            rows = applied(rows, int(field[1:]), entry)
        return rows

    def contradiction(self, view, rows):
        record = view.value(self.keys.epoch_record, {})
        head = view.value(self.keys.head("1"), "")
        if record.get("id") != view.server.identity or not head.startswith(f"{record['e']} "):
            return None
        _, count, mask, generation, _, _ = head.split(" ")
        if sorted(re.findall("~?[^~]+", count)) != counts(rows):
            return f"the count is {count}, rows are {sorted(rows)}"
        if mask == "00" and in_order(generation.split(",")[1:-1]) != words(rows):
            return f"the head has {generation}, rows are {sorted(rows)}"
        for number in range(int(mask) + 1):
            own, *found = view.value(self.keys.bucket("1", number), "-").split()
            if own == generation and in_order(found) != words(rows, number, int(mask)):
                return f"bucket {number} has {found}, rows are {sorted(rows)}"
        return None

    def wrong_rows(self, view):
        """Check that SQL never holds half of a switch, and never undoes a committed change."""
        truth = self.truth.state
        rows = self.store.rows
        if not truth.lost and rows not in self.history.state:
            return f"SQL has {sorted(rows)}, which was never true"
        for user, change in truth.committed:
            if applied(rows, user, change) != rows:
                return f"confirmed that {change} is in SQL, which has {sorted(rows)}"
        return None

    def healed(self, view):
        truth = self.truth.state
        rows = self.store.rows
        if left := view.value(self.keys.journal("1")) or view.value(self.keys.due):
            return f"not drained: {left}"
        expected = rows if truth.lost else truth.likes
        for user, change in truth.acknowledged:
            expected = applied(expected, user, change)
        if rows != expected:
            return f"SQL has {sorted(rows)}, truth is {sorted(expected)}"
        if truth.outside:
            return self.wrong_rows(view)
        if view.results["heal"] != ((1, kinds_of(rows, 1) or False, tally(rows)),):
            return f"a reader or an audit found {view.results['heal']}; SQL has {sorted(rows)}"
        return self.wrong_rows(view) or self.contradiction(view, rows)

    def _setup(self):
        rows = self.items[1]
        inline = ",".join(["00 ", *words(rows), ""])
        likers = {"warm": "0 g", "split": "1 g", "inline": inline}.get(self.start, "0 0")
        head = f"{self.epoch} {''.join(counts(rows))} {likers} 512 {cached.DEADLINE}"
        values = {} if self.start == "cold" else {self.keys.head("1"): head}
        buckets = {"warm": 1, "split": 2}.get(self.start, 0)
        for n in range(buckets):
            values[self.keys.bucket("1", n)] = " ".join(["g", *words(rows, n, buckets - 1), ""])
        record = ("e", self.epoch, "f", FENCE, "s", 0, "id", IDENTITY, "v", "3")
        commands = [("SET", key, value, "PX", 3_600_000) for key, value in values.items()]
        return [("HSET", self.keys.epoch_record, *record), *commands]

    def scenario(self, *args, **kwargs):
        return with_invariant(super().scenario(*args, **kwargs), self.wrong_rows, self.history)
