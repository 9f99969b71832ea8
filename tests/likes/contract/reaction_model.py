"""What a reaction cache does. ``pending`` holds the kinds that each (item, user) will have."""

from collections import Counter

from fencepost.likes import ReactionResult, ReactionStatus
from likes.contract.model import Model
from likes.contract.tables import Row


class ReactionModel(Model):
    def saved_kinds(self, item, user):
        return {row.kind for row in self.rows if (row.item, row.user) == (item, user)}

    def kinds(self, item, user):
        return self.pending.get((item, user), self.saved_kinds(item, user))

    def item_rows(self):
        def counters(item):
            votes = [row.kind for row in self.rows if row.item == item]
            return len(votes), votes.count(1), votes.count(-1), sum(votes)

        return [
            (item, *counters(item)) if self.table.has_count else (item, 0) for item in self.items
        ]

    def status(self, item, user=None):
        users = {*self.users, *(each for _, each in self.pending)}
        counts = Counter(kind for each in users for kind in self.kinds(item, each))
        zeros = dict.fromkeys(self.table.kinds or (), 0)
        return ReactionStatus({**zeros, **counts}, self.kinds(item, user))

    def react(self, item, user, kind, **options):
        kept = self.kinds(item, user) if self.table.multiple else set()
        return self._change(item, user, kept | {kind}, **options)

    def unreact(self, item, user, kind=None, **options):
        kept = set() if kind is None else self.kinds(item, user) - {kind}
        return self._change(item, user, kept, **options)

    def forget_user(self, user):
        return sum(self.unreact(item, user, durability="committed").changed for item in self.items)

    def _change(self, item, user, kinds, durability="behind"):
        changed = kinds != self.kinds(item, user)
        self.pending[item, user] = kinds
        if durability == "committed":
            self._save(item, user)
        return ReactionResult(self.status(item).counts, kinds, changed)

    def _save(self, item, user):
        before = self.saved_kinds(item, user)
        after = self.pending.pop((item, user))
        if user not in self.users:
            return
        self._delete(Row(item, user, kind) for kind in before - after)
        for kind in after - before:
            self.rows.append(Row(item, user, kind))
            self._report(self.rows[-1], 1)

    def _report(self, row, step):
        if self.table.has_hook:
            self.reported[row.item, row.user, step, str(row.kind)] += 1

    def reactions(self, kind):
        """Return the (item, user) pairs that a reader sees with one kind, in the order of lists."""
        saved = [(row.item, row.user) for row in self.rows if row.kind == kind]
        new = [pair for pair in self.pending if pair not in saved]
        ordered = (saved if self.table.has_time else sorted(saved)) + new
        return [pair for pair in reversed(ordered) if kind in self.kinds(*pair)]

    def reactors(self, item, kind):
        return [user for each, user in self.reactions(kind) if each == item]

    def reactors_many(self, items, limit):
        def of_item(item):
            counts = self.status(item).counts
            return {kind: self.reactors(item, kind)[:limit] for kind in counts if counts[kind]}

        return {item: of_item(item) for item in items}

    def reacted_by(self, user, kind):
        return [item for item, each in self.reactions(kind) if each == user]

    def count_reacted_by(self, user, kind):
        return len(self.reacted_by(user, kind))
