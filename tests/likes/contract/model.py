"""What a like cache does, without Redis, SQL or concurrency.

A method that has the name of a public operation returns what that operation must return.
"""

from collections import Counter

from fencepost.likes import LikeResult, LikeStatus
from likes.contract.tables import ITEMS, USERS, Row


class Model:
    def __init__(self, table):
        self.table = table
        self.items = [*ITEMS]
        self.users = [*USERS]
        self.rows = table.first_rows()  # The oldest come first.
        self.untouched = {*self.rows}
        self.pending = {}
        self.reported = Counter()  # The hook's arguments: (item, user, 1 or -1).

    def saved_likes(self):
        return [(row.item, row.user) for row in self.rows if row.kind == self.table.like]

    def likes(self):
        """Return the (item, user) pairs that a reader sees, in the order of lists."""
        saved = self.saved_likes() if self.table.has_time else sorted(self.saved_likes())
        new = [pair for pair in self.pending if pair not in saved]
        return [pair for pair in reversed(saved + new) if self.pending.get(pair, True)]

    def item_rows(self):
        """Return each item's id and count column."""
        counts = Counter(item for item, _ in self.saved_likes())
        return [(item, counts[item] if self.table.has_count else 0) for item in self.items]

    def status(self, item, user=None):
        likers = self.likers(item)
        return LikeStatus(user in likers, len(likers))

    def status_many(self, items, user=None):
        return {item: self.status(item, user) for item in items if item in self.items}

    def likers(self, item):
        return [user for each, user in self.likes() if each == item]

    def likers_many(self, items, limit):
        return {item: self.likers(item)[:limit] for item in items}

    def liked_by(self, user):
        return [item for item, each in self.likes() if each == user]

    def count_liked_by(self, user):
        return len(self.liked_by(user))

    def set(self, item, user, *, liked, durability="behind"):
        changed = self.status(item, user).liked != liked
        self.pending[item, user] = liked
        if durability == "committed":
            self._save(item, user)
        return LikeResult(liked, self.status(item).count, changed)

    def like(self, item, user, **options):
        return self.set(item, user, liked=True, **options)

    def unlike(self, item, user, **options):
        return self.set(item, user, liked=False, **options)

    def drain(self, _within=None):
        for pair in [*self.pending]:
            self._save(*pair)
        return 0

    def discard_journal(self):
        items = {item for item, _ in self.pending}
        self.pending.clear()
        return len(items)

    def forget_user(self, user):
        items = self.liked_by(user)
        for item in items:
            self.unlike(item, user, durability="committed")
        return len(items)

    def delete_item(self, item):
        self.items.remove(item)
        self.pending = {pair: liked for pair, liked in self.pending.items() if pair[0] != item}
        self._delete(row for row in self.rows if row.item == item)

    def delete_user(self, user):
        self.users.remove(user)
        self.pending = {pair: liked for pair, liked in self.pending.items() if pair[1] != user}
        self._delete(row for row in self.rows if row.user == user)

    def _save(self, item, user):
        liked = self.pending.pop((item, user))
        like = Row(item, user, self.table.like)
        if liked == (like in self.rows) or user not in self.users:
            return
        self._delete(row for row in self.rows if (row.item, row.user) == (item, user))
        if liked:
            self.rows.append(like)
            self._report(like, 1)
        elif self.table.mark is not None:
            self.rows.append(Row(item, user, self.table.mark))

    def _delete(self, rows):
        for row in [*rows]:
            self.rows.remove(row)
            self.untouched.discard(row)
            self._report(row, -1)

    def _report(self, row, step):
        if self.table.has_hook and row.kind == self.table.like:
            self.reported[row.item, row.user, step] += 1
