"""The reaction APIs, for threads and for asyncio."""

from collections.abc import Iterable
from functools import partial
from typing import Any
from uuid import UUID

from fencepost._context import AsyncContext, SyncContext
from fencepost._core.port import run_sync
from fencepost.likes.aio import AsyncLikesBase
from fencepost.likes.base import attach, require_kinds
from fencepost.likes.engine.assembly import LikeEngine
from fencepost.likes.kinds import Kind
from fencepost.likes.options import Durability, LikeOptions
from fencepost.likes.protocol.lists import Page
from fencepost.likes.reactions import results
from fencepost.likes.store import Id, LikeStore
from fencepost.likes.sync import SyncLikesBase


class Reactions(SyncLikesBase):
    """Votes, ratings or emoji, cached in Redis and saved to SQL. Use ``Client.reactions``.

    Args:
        client: The client whose server and namespace are used.
        name: Identifies the cache in Redis and in the database. No like cache may have this name.
        store: ``SqlLikes`` with ``kind=``.
        options: Sizes, timeouts and limits. The default is ``LikeOptions()``.

    Raises:
        Refused: The store has no kind column.
    """

    def __init__(
        self,
        client: SyncContext,
        name: str,
        *,
        store: LikeStore,
        options: LikeOptions | None = None,
    ) -> None:
        self._kinds = require_kinds(store)
        super().__init__(LikeEngine.for_threads(client, name, store, options))

    def react(
        self, item: Id, user: Id, kind: Kind, *, durability: Durability | None = None
    ) -> results.ReactionResult:
        """Set a user's reaction to an item. Repeating the call changes nothing.

        The kind replaces the user's earlier one in one atomic step. If the store has
        ``multiple=True``, it is added to the others.

        Args:
            item: The item id, in the type of its column.
            user: The user id, in the type of its column.
            kind: One of the store's ``kinds``, in the type of its column.
            durability: Selects when the call returns: once the change is in Redis (``"behind"``), on
                its replicas or its disk (``"replicated"``), or in SQL (``"committed"``). The default
                is ``LikeOptions.durability``.

        Returns:
            The new counts, the user's kinds, and whether the call changed anything.

        Raises:
            UnknownItem: The item does not exist.
            Refused: An id or the kind is invalid, or the database rejected a ``"committed"`` change.
                A kind can have 300 characters. An item can have 1,000 different kinds, and one user
                can have 100 of them.
            Unavailable, Overloaded: Nothing was applied.
            OutcomeUnknown: The change may have been applied. It is safe to call again.

        Examples:
            >>> reactions.react(item=1, user=7, kind="up").counts
            {'up': 1, 'down': 0}
            >>> reactions.react(item=1, user=7, kind="down").counts  # The user switches.
            {'up': 0, 'down': 1}
        """
        change = self._kinds.adding(kind)
        return results.to_result(self._kinds, run_sync(self._set(item, user, change, durability)))

    def unreact(
        self, item: Id, user: Id, kind: Kind | None = None, *, durability: Durability | None = None
    ) -> results.ReactionResult:
        """Remove a user's reaction from an item, if it exists.

        Args:
            item: The item id, in the type of its column.
            user: The user id, in the type of its column.
            kind: The kind to remove, which need not be in ``kinds``. None removes all.
            durability: ``"behind"``, ``"replicated"`` or ``"committed"``. The default is
                ``LikeOptions.durability``.

        Returns:
            The new counts, the user's remaining kinds, and whether the call changed anything.

        Raises:
            UnknownItem: The item does not exist.
            Refused: An id or the kind is invalid, or the database rejected a ``"committed"`` change.
            Unavailable, Overloaded: Nothing was applied.
            OutcomeUnknown: The change may have been applied. It is safe to call again.

        Examples:
            >>> reactions.react(item=1, user=7, kind="up").total
            1
            >>> reactions.unreact(item=1, user=7).total
            0
        """
        change = self._kinds.removing(kind)
        return results.to_result(self._kinds, run_sync(self._set(item, user, change, durability)))

    def status(self, item: Id, user: Id | None = None) -> results.ReactionStatus:
        """Return an item's counts and the reactions of ``user``, including pending changes.

        Raises:
            UnknownItem: The item does not exist.
            Refused: An id is invalid.
            Unavailable, OutcomeUnknown, Overloaded: The read failed. No reaction was changed.
        """
        return results.to_status(self._kinds, run_sync(self._engine.status(item, user)))

    def status_many[ItemT: (int, str, UUID)](
        self, items: Iterable[ItemT], user: Id | None = None
    ) -> dict[ItemT, results.ReactionStatus]:
        """Return each item's counts and the reactions of ``user``, in the given order.

        Cached items take one round trip in total, and the others share one read of SQL. Items that do
        not exist are omitted.

        Examples:
            >>> result = reactions.react(item=2, user=7, kind="up")
            >>> for item, status in reactions.status_many([1, 2], user=7).items():
            ...     print(item, status.counts, "up" in status.mine)
            1 {'up': 0, 'down': 0} False
            2 {'up': 1, 'down': 0} True
        """
        return results.to_page(self._kinds, run_sync(self._engine.reader.status_many(items, user)))

    def attach[ObjectT](
        self, objects: Iterable[ObjectT], user: Any = None, *, to_attr: str = "reaction_status"
    ) -> list[ObjectT]:
        """Give each object a ``ReactionStatus``. Return the objects.

        This is one call of ``status_many``. An item that is not in the database gets counts of 0.

        Args:
            objects: ORM objects, as from ``session.scalars()``. Other objects need an attribute with
                the name of the item's id column.
            user: A user, its id, an anonymous user or None.
            to_attr: The attribute to set. The model must not have one of this name.

        Raises:
            Refused: An object belongs to another table, has no id, or cannot take the attribute.
        """
        convert = partial(results.to_status, self._kinds)
        return run_sync(attach(self._engine, objects, user, to_attr, convert))

    def reactors(self, item: Id, kind: Kind, limit: int = 50, after: str | None = None) -> Page[Id]:
        """Return a page of the users who have one kind on an item, newest first.

        Pending reactions come first, and pages follow each other as those of ``Likes.likers`` do. If the
        item has more than 2,000 pending changes, only its rows are listed.

        Args:
            item: The item id.
            kind: The kind to list, which need not be in ``kinds``.
            limit: The size of a page, from 1 to 1,000.
            after: The ``after`` cursor of the previous page, or None for the first page.

        Raises:
            Refused: The id, the kind, the limit or the cursor is invalid.
            Unavailable: The database or the server could not be reached.
        """
        key = self._kinds.checked_key(kind)
        return run_sync(self._engine.lists.likers(item, limit, after, key))

    def reactors_many[ItemT: (int, str, UUID)](
        self, items: Iterable[ItemT], limit: int = 3
    ) -> dict[ItemT, dict[Any, list[Id]]]:
        """Return each item's newest users of each kind that has any, including pending changes.

        The kinds come from the items' statuses, and have their order. Up to 100 lists share one SQL
        statement. Pending reactions need one more, and a transaction around both. An item that does not
        exist gets an empty dict.

        Args:
            items: The item ids.
            limit: The maximum number of users per item and kind, from 1 to 1,000.

        Raises:
            Refused: An id or the limit is invalid.
            Unavailable, OutcomeUnknown, Overloaded: The read failed. No reaction was changed.
        """
        found = run_sync(self._engine.lists.reactors_many(items, limit))
        return {item: self._kinds.decoded(users) for item, users in found.items()}

    def reacted_by(
        self, user: Id, kind: Kind, limit: int = 50, after: str | None = None
    ) -> Page[Id]:
        """Return a page of the items on which a user has one kind, newest first.

        Pending reactions come first, in approximate order. They are found among about 2,000 recently
        changed items at most. A reaction that the user has removed is
        never listed, so a page can be shorter than ``limit``.

        Args:
            user: The user id.
            kind: The kind to list, which need not be in ``kinds``.
            limit: The size of a page, from 1 to 1,000.
            after: The ``after`` cursor of the previous page, or None for the first page.

        Raises:
            Refused: The id, the kind, the limit or the cursor is invalid.
            Unavailable: The database or the server could not be reached.
        """
        key = self._kinds.checked_key(kind)
        return run_sync(self._engine.lists.liked_by(user, limit, after, pending=True, kind=key))

    def count_reacted_by(self, user: Id, kind: Kind) -> int:
        """Return the number of items on which a user has one kind, including pending changes.

        This counts the user's rows in SQL. It finds pending changes as ``reacted_by`` does.

        Raises:
            Refused: The id or the kind is invalid.
            Unavailable: The database or the server could not be reached.
        """
        key = self._kinds.checked_key(kind)
        return run_sync(self._engine.lists.count_liked_by(user, key))

    def dead_letters(self, limit: int = 100) -> list[results.ReactionDeadLetter]:
        """Return up to ``limit`` changes that the database rejected, newest first.

        They were undone in the cache. Fix the cause and call ``replay_dead_letters``.
        """
        letters = run_sync(self._engine.maintenance.dead_letters(limit))
        return [results.to_dead_letter(self._kinds, letter) for letter in letters]


# -- Asyncio.


class AsyncReactions(AsyncLikesBase):
    """Votes, ratings or emoji, cached in Redis and saved to SQL. Use ``AsyncClient.reactions``.

    Args:
        client: The client whose server and namespace are used.
        name: Identifies the cache in Redis and in the database. No like cache may have this name.
        store: ``SqlLikes`` or ``AsyncSqlLikes`` with ``kind=``.
        options: Sizes, timeouts and limits. The default is ``LikeOptions()``.

    Raises:
        Refused: The store has no kind column.
    """

    def __init__(
        self,
        client: AsyncContext,
        name: str,
        *,
        store: LikeStore,
        options: LikeOptions | None = None,
    ) -> None:
        self._kinds = require_kinds(store)
        super().__init__(LikeEngine.for_asyncio(client, name, store, options))

    async def react(
        self, item: Id, user: Id, kind: Kind, *, durability: Durability | None = None
    ) -> results.ReactionResult:
        """Set a user's reaction to an item. Repeating the call changes nothing.

        The kind replaces the user's earlier one in one atomic step. If the store has
        ``multiple=True``, it is added to the others.

        Args:
            item: The item id, in the type of its column.
            user: The user id, in the type of its column.
            kind: One of the store's ``kinds``, in the type of its column.
            durability: Selects when the call returns: once the change is in Redis (``"behind"``), on
                its replicas or its disk (``"replicated"``), or in SQL (``"committed"``). The default
                is ``LikeOptions.durability``.

        Returns:
            The new counts, the user's kinds, and whether the call changed anything.

        Raises:
            UnknownItem: The item does not exist.
            Refused: An id or the kind is invalid, or the database rejected a ``"committed"`` change.
                A kind can have 300 characters. An item can have 1,000 different kinds, and one user
                can have 100 of them.
            Unavailable, Overloaded: Nothing was applied.
            OutcomeUnknown: The change may have been applied. It is safe to call again.
        """
        change = self._kinds.adding(kind)
        return results.to_result(self._kinds, await self._set(item, user, change, durability))

    async def unreact(
        self, item: Id, user: Id, kind: Kind | None = None, *, durability: Durability | None = None
    ) -> results.ReactionResult:
        """Remove a user's reaction from an item, if it exists.

        Args:
            item: The item id, in the type of its column.
            user: The user id, in the type of its column.
            kind: The kind to remove, which need not be in ``kinds``. None removes all.
            durability: ``"behind"``, ``"replicated"`` or ``"committed"``. The default is
                ``LikeOptions.durability``.

        Returns:
            The new counts, the user's remaining kinds, and whether the call changed anything.

        Raises:
            UnknownItem: The item does not exist.
            Refused: An id or the kind is invalid, or the database rejected a ``"committed"`` change.
            Unavailable, Overloaded: Nothing was applied.
            OutcomeUnknown: The change may have been applied. It is safe to call again.
        """
        change = self._kinds.removing(kind)
        return results.to_result(self._kinds, await self._set(item, user, change, durability))

    async def status(self, item: Id, user: Id | None = None) -> results.ReactionStatus:
        """Return an item's counts and the reactions of ``user``, including pending changes.

        Raises:
            UnknownItem: The item does not exist.
            Refused: An id is invalid.
            Unavailable, OutcomeUnknown, Overloaded: The read failed. No reaction was changed.
        """
        return results.to_status(self._kinds, await self._engine.status(item, user))

    async def status_many[ItemT: (int, str, UUID)](
        self, items: Iterable[ItemT], user: Id | None = None
    ) -> dict[ItemT, results.ReactionStatus]:
        """Return each item's counts and the reactions of ``user``, in the given order.

        Cached items take one round trip in total, and the others share one read of SQL. Items that do
        not exist are omitted.
        """
        return results.to_page(self._kinds, await self._engine.reader.status_many(items, user))

    async def attach[ObjectT](
        self, objects: Iterable[ObjectT], user: Any = None, *, to_attr: str = "reaction_status"
    ) -> list[ObjectT]:
        """Give each object a ``ReactionStatus``. Return the objects.

        This is one call of ``status_many``. An item that is not in the database gets counts of 0.

        Args:
            objects: ORM objects, as from ``session.scalars()``. Other objects need an attribute with
                the name of the item's id column.
            user: A user, its id, an anonymous user or None.
            to_attr: The attribute to set. The model must not have one of this name.

        Raises:
            Refused: An object belongs to another table, has no id, or cannot take the attribute.
        """
        convert = partial(results.to_status, self._kinds)
        return await attach(self._engine, objects, user, to_attr, convert)

    async def reactors(
        self, item: Id, kind: Kind, limit: int = 50, after: str | None = None
    ) -> Page[Id]:
        """Return a page of the users who have one kind on an item, newest first.

        Pending reactions come first, and pages follow each other as those of ``Likes.likers`` do. If the
        item has more than 2,000 pending changes, only its rows are listed.

        Args:
            item: The item id.
            kind: The kind to list, which need not be in ``kinds``.
            limit: The size of a page, from 1 to 1,000.
            after: The ``after`` cursor of the previous page, or None for the first page.

        Raises:
            Refused: The id, the kind, the limit or the cursor is invalid.
            Unavailable: The database or the server could not be reached.
        """
        key = self._kinds.checked_key(kind)
        return await self._engine.lists.likers(item, limit, after, key)

    async def reactors_many[ItemT: (int, str, UUID)](
        self, items: Iterable[ItemT], limit: int = 3
    ) -> dict[ItemT, dict[Any, list[Id]]]:
        """Return each item's newest users of each kind that has any, including pending changes.

        The kinds come from the items' statuses, and have their order. Up to 100 lists share one SQL
        statement. Pending reactions need one more, and a transaction around both. An item that does not
        exist gets an empty dict.

        Args:
            items: The item ids.
            limit: The maximum number of users per item and kind, from 1 to 1,000.

        Raises:
            Refused: An id or the limit is invalid.
            Unavailable, OutcomeUnknown, Overloaded: The read failed. No reaction was changed.
        """
        found = await self._engine.lists.reactors_many(items, limit)
        return {item: self._kinds.decoded(users) for item, users in found.items()}

    async def reacted_by(
        self, user: Id, kind: Kind, limit: int = 50, after: str | None = None
    ) -> Page[Id]:
        """Return a page of the items on which a user has one kind, newest first.

        Pending reactions come first, in approximate order. They are found among about 2,000 recently
        changed items at most. A reaction that the user has removed is
        never listed, so a page can be shorter than ``limit``.

        Args:
            user: The user id.
            kind: The kind to list, which need not be in ``kinds``.
            limit: The size of a page, from 1 to 1,000.
            after: The ``after`` cursor of the previous page, or None for the first page.

        Raises:
            Refused: The id, the kind, the limit or the cursor is invalid.
            Unavailable: The database or the server could not be reached.
        """
        key = self._kinds.checked_key(kind)
        return await self._engine.lists.liked_by(user, limit, after, pending=True, kind=key)

    async def count_reacted_by(self, user: Id, kind: Kind) -> int:
        """Return the number of items on which a user has one kind, including pending changes.

        This counts the user's rows in SQL. It finds pending changes as ``reacted_by`` does.

        Raises:
            Refused: The id or the kind is invalid.
            Unavailable: The database or the server could not be reached.
        """
        key = self._kinds.checked_key(kind)
        return await self._engine.lists.count_liked_by(user, key)

    async def dead_letters(self, limit: int = 100) -> list[results.ReactionDeadLetter]:
        """Return up to ``limit`` changes that the database rejected, newest first.

        They were undone in the cache. Fix the cause and call ``replay_dead_letters``.
        """
        letters = await self._engine.maintenance.dead_letters(limit)
        return [results.to_dead_letter(self._kinds, letter) for letter in letters]
