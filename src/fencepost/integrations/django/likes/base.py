"""What the like and reaction APIs for Django models share."""

# Django documents Model._meta and Model._state as public API.
# ruff: noqa: SLF001
import contextlib
import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, Final

from asgiref.sync import sync_to_async
from django.core.paginator import Page
from django.db import models, router
from django.db.models import Case, Count, Exists, F, Q, Value, When
from django.utils.functional import LazyObject

from fencepost._context import SyncContext
from fencepost._core.iterables import batches, grouped
from fencepost._core.port import run_sync
from fencepost._transactions import Transaction
from fencepost._transactions.django import OfConnection, of_connection
from fencepost.errors import Refused
from fencepost.integrations.django.likes.store import ModelStore
from fencepost.integrations.django.orm import like_deletions
from fencepost.integrations.django.orm.like_models import LikeModels
from fencepost.integrations.django.orm.like_settings import ModelKinds
from fencepost.likes import LikeOptions
from fencepost.likes.aio import AsyncLikesBase
from fencepost.likes.base import LikesBase, engine_of, require_kinds
from fencepost.likes.engine.assembly import LikeEngine
from fencepost.likes.engine.reader import FAILURES
from fencepost.likes.kinds import Kind, kinds_of
from fencepost.likes.pending import StateChange, Tally, after, count_after
from fencepost.likes.protocol.layout import LikeStatus, status_of
from fencepost.likes.reactions.results import to_status
from fencepost.likes.store import Id
from fencepost.likes.sync import SyncLikesBase

if TYPE_CHECKING:
    from django.contrib.auth.models import AnonymousUser


_NO_LIKES: Final = LikeStatus(False, 0)

type Item = Id | models.Model
type User = Id | models.Model | AnonymousUser
type AnyKind = Kind | models.Model

_PROBE_DELAYS: Final = (0, 0.01, 0.02, 0.04, 0.08)  # A flush releases its locks within this time.


@dataclass(frozen=True, slots=True)
class _FinishForgetting:
    """The commit hook of a ``forget_user`` that has removed rows of ``model`` in a transaction."""

    model: Any
    forget: Callable[[], int]

    def __call__(self) -> None:
        self.forget()


class ModelCache(SyncLikesBase):
    """The base of the sync APIs. It takes model instances, and works inside transactions."""

    _store: ModelStore

    def __init__(
        self,
        client: SyncContext,
        name: str,
        *,
        store: ModelStore,
        options: LikeOptions | None = None,
    ) -> None:
        self.caller = AtomicBlock(store)
        engine = LikeEngine.for_threads(client, name, store, options, self.caller)
        LikesBase.__init__(self, engine)

    def blocked_likes_of(self, user: Any, saved: Iterable[Any]) -> int | None:
        """Count a user's likes if removing them could wait for the caller. Otherwise return None.

        ``saved`` are the items of the user's rows.
        """
        in_transaction = self._engine.transaction
        if in_transaction is None:
            return None
        # An earlier forget_user() has locked its user's rows, also those of other kinds of items.
        model = self._store.schema.model
        earlier = (each for each in self.caller.callbacks() if isinstance(each, _FinishForgetting))
        locked = any(each.model is model for each in earlier)
        return in_transaction.blocked_likes_of(user, saved, locked=locked)

    @cached_property
    def _ids(self) -> Arguments:
        return Arguments(self._store.schema)

    def preload(
        self,
        items: Iterable[Item] | None = None,
        *,
        progress: Callable[[int, int], None] | None = None,
    ) -> int:
        """Cache the given items, or the whole table, now. Return the number of items cached."""
        if items is None:
            return super().preload(progress=progress)
        given = self._ids.items(items)
        return super().preload([key for _, key in given], progress=progress)

    def invalidate(self, item: Item) -> None:
        """Drop an item from the cache. Call this after changing its rows directly in SQL."""
        super().invalidate(self._ids.item(item))

    def replay_dead_letters(self, item: Item | None = None, user: User | None = None) -> int:
        """Save all dead letters, or those of an item or a user. Return how many were saved."""
        user_id = self._ids.user(user)
        return super().replay_dead_letters(self._ids.item(item), user_id)

    def discard_dead_letters(self, item: Item | None = None, user: User | None = None) -> int:
        """Delete all dead letters, or those of an item or a user. Return how many there were."""
        user_id = self._ids.user(user)
        return super().discard_dead_letters(self._ids.item(item), user_id)

    def delete_item(self, item: Item, remove: Callable[[], Any] | None = None) -> None:
        """Delete an item's likes, and then delete the item as ``Model.delete()`` does.

        Args:
            item: The item or its id.
            remove: A function that deletes the item and its like rows instead.
        """
        store = self._store
        item = store.item_id(store.item_key(self._ids.item(item)))
        if not store.in_transaction():
            super().delete_item(item, remove)
            return
        (remove or partial(store.remove_item, self._shards.home.shard_id, item))()
        like_deletions.after_commit(store.schema, partial(submit_deletions, self), items=[item])

    def forget_user(self, user: User) -> int:
        """Remove a user's likes and dead letters, but keep the user. Return the likes removed."""
        store = self._store
        schema = store.schema
        user = store.user_id(store.user_key(self._ids.user(user)))
        if not store.in_transaction():
            return super().forget_user(user)
        removed = self.blocked_likes_of(user, schema.item_ids(schema.likes(users=[user])))
        if removed is None:
            return super().forget_user(user)
        saved = like_deletions.lock_liked_items(schema, [user])
        if (surplus := schema.totals_to_restore(saved)) is None:
            schema.subtract_likes(saved, [user])
        rows = like_deletions.rows_to_forget(schema, user)
        if schema.may_hide_items():  # The other likes may be another tenant's.
            visible = [*schema.items(saved).values_list(schema.item_id.attname, flat=True)]
            rows = schema.likes(visible, [user])
        schema.remove(rows, before_hook=partial(schema.recount, surplus or {}))
        like_deletions.after_commit(schema, partial(submit_deletions, self), changed=saved)
        finish = _FinishForgetting(schema.model, partial(super().forget_user, user))
        self.caller.on_commit(finish)
        return removed

    def _attach[M](
        self, objects: Iterable[M], user: Any, to_attr: str, read: Callable[..., Any]
    ) -> list[M]:
        page = _Page(self._store, objects, user, to_attr)
        try:
            return page.attach(read(page.items, page.user))
        except FAILURES as error:
            return page.attach_from_sql(self._engine, error)


class AsyncModelCache(AsyncLikesBase):
    """The base of the async APIs. It takes model instances."""

    _store: ModelStore

    @cached_property
    def _ids(self) -> Arguments:
        return Arguments(self._store.schema)

    async def preload(
        self,
        items: Iterable[Item] | None = None,
        *,
        progress: Callable[[int, int], None] | None = None,
    ) -> int:
        """Cache the given items, or the whole table, now. Return the number of items cached."""
        if items is None:
            return await super().preload(progress=progress)
        given = await resolve(self._ids.items, items)
        return await super().preload([key for _, key in given], progress=progress)

    async def invalidate(self, item: Item) -> None:
        """Drop an item from the cache. Call this after changing its rows directly in SQL."""
        await super().invalidate(self._ids.item(item))

    async def replay_dead_letters(self, item: Item | None = None, user: User | None = None) -> int:
        """Save all dead letters, or those of an item or a user. Return how many were saved."""
        user_id = await resolve(self._ids.user, user)
        return await super().replay_dead_letters(self._ids.item(item), user_id)

    async def discard_dead_letters(self, item: Item | None = None, user: User | None = None) -> int:
        """Delete all dead letters, or those of an item or a user. Return how many there were."""
        user_id = await resolve(self._ids.user, user)
        return await super().discard_dead_letters(self._ids.item(item), user_id)

    async def delete_item(self, item: Item, remove: Callable[[], Any] | None = None) -> None:
        """Delete an item's likes, and then delete the item as ``Model.delete()`` or ``remove`` does."""
        await super().delete_item(self._ids.item(item), remove)

    async def forget_user(self, user: User) -> int:
        """Remove a user's likes and dead letters, but keep the user. Return the likes removed."""
        user_id = await resolve(self._ids.user, user)
        return await super().forget_user(user_id)

    async def _attach[M](
        self, objects: Iterable[M], user: Any, to_attr: str, read: Callable[..., Any]
    ) -> list[M]:
        # A queryset and request.user are lazy, so reading them may query the database.
        page = await sync_to_async(lambda: _Page(self._store, objects, user, to_attr))()
        try:
            return page.attach(await read(page.items, page.user))
        except FAILURES as error:
            return await sync_to_async(page.attach_from_sql)(self._engine, error)


def submit_deletions(likes: ModelCache, deletions: like_deletions.Deletions) -> None:
    """Update Redis after the ORM has committed deletions."""
    cleanup = engine_of(likes).deletions
    run_sync(cleanup.submit(deletions.items, deletions.users, deletions.changed))


def forget_all(likes: ModelCache) -> None:
    """Empty the like cache of a database that was emptied."""
    run_sync(engine_of(likes).deletions.forget_all())


class _Page:
    """The validated arguments of ``attach``."""

    def __init__(self, store: ModelStore, objects: Iterable[Any], user: Any, to_attr: str) -> None:
        self._store = store
        schema = store.schema
        if hasattr(schema.item_model, to_attr):
            raise Refused(
                f"to_attr={to_attr!r} is already an attribute of the model; choose another"
            )
        self._objects, self._to_attr = list(objects), to_attr
        arguments = Arguments(schema)
        self._ids = [*map(arguments.id_of_item, self._objects)]
        self.items = [each for each in self._ids if each is not None]
        user = arguments.viewer(user)
        self.user = None if user is None else store.user_id(store.user_key(user))

    def attach(self, statuses: Mapping[Any, object]) -> list[Any]:
        for instance, item in zip(self._objects, self._ids, strict=True):
            status = statuses[item] if item in statuses else self._public(_NO_LIKES)
            setattr(instance, self._to_attr, status)
        return self._objects

    def attach_from_sql(self, engine: LikeEngine, error: Exception) -> list[Any]:
        read = partial(AtomicBlock(self._store).statuses, {i: {} for i in self.items}, self.user)
        found = engine.fallback.on_own_connection(engine.waits.io, self.items, read, error)
        return self.attach({item: self._public(status) for item, status in found.items()})

    def _public(self, status: LikeStatus) -> object:
        kinds = kinds_of(self._store)
        return status if kinds is None else to_status(kinds, status)


# -- Converting the model instances among a call's arguments to ids.


class Arguments:
    """The conversions of one like cache. Other values are left for the store to validate."""

    def __init__(self, schema: LikeModels) -> None:
        self._schema = schema
        self._names_database = schema.config.get("DATABASE") is not None

    def check_database(self, item: object = None) -> None:
        """Reject a call whose likes belong in another database than the cache's."""
        schema = self._schema
        source = item._state.db if isinstance(item, models.Model) else None
        if self._names_database and source in (None, schema.using):
            return  # A script uses a tenant's entry outside that tenant's requests.
        alias = source if source in schema.other_databases else self._routed(item)
        if alias != schema.using:
            raise Refused(
                f"like cache {schema.name!r} belongs to database {schema.using!r}, but the likes of "
                f"this call belong in {alias!r}. Give each database its own entry of "
                "FENCEPOST['LIKES'], set DATABASE in each, and use the entry of the item's database"
            )

    def _routed(self, item: object) -> str:
        """Ask about a write once per replica, because a router may then pin the request's reads."""
        using, replicas = self._schema.using, self._schema.replicas
        if (replica := self._ask("db_for_read", item)) in replicas:
            return using
        alias = self._ask("db_for_write", item) or using
        if replica and alias == using:
            replicas.add(replica)
        return alias

    def _ask(self, method: str, item: object) -> str | None:
        """Ask the routers. Without an answer, Django's own method would name an item's replica."""
        for each in router.routers:
            hints = {"instance": item} if isinstance(item, models.Model) else {}
            with contextlib.suppress(Exception):  # A router may need a request, or lack the method.
                if alias := getattr(each, method)(self._schema.model, **hints):
                    return str(alias)
        return None

    def item(self, item: Any) -> Any:
        """Return an item's id."""
        if isinstance(item, models.Model):
            return _saved(item, self.id_of_item(item))
        self.check_database()
        return item

    def id_of_item(self, item: Any) -> Any:
        """Return the id of a model instance, or None if it is unsaved."""
        schema = self._schema
        key = id_of(schema.item_model, schema.target, item)
        model = item._meta.model if schema.types_proxies else item._meta.concrete_model
        if schema.content_type is not None and model is not schema.item_class:
            raise Refused(
                f"{model.__name__} has its own content type, so give it an entry of "
                f'FENCEPOST[\'LIKES\'] with "ITEM_MODEL": "{model._meta.label}"'
            )
        self.check_database(item)
        return key

    def items[T](self, items: Iterable[T]) -> list[tuple[T, Any]]:
        """Return each item with its id."""
        return [(item, self.item(item)) for item in items]

    def viewer(self, user: Any) -> Any:
        """Return a user's id, or None for an anonymous or unsaved user."""
        self.check_database()
        field = self._schema.user
        if not isinstance(user, models.Model):
            return None if getattr(user, "is_anonymous", False) else user
        if field.is_relation:
            return id_of(field.related_model, field.target_field, user)
        return field.to_python(user.pk)

    def user(self, user: Any) -> Any:
        """Return the id of a user who can have likes."""
        return None if user is None else _saved(user, self.viewer(user))

    def kind(self, kind: Any) -> Any:
        """Return a kind's key, if the kind field is a foreign key."""
        kinds = self._schema.kinds
        if kinds and kinds.field.is_relation and isinstance(kind, models.Model):
            return _saved(kind, id_of(kinds.field.related_model, kinds.field.target_field, kind))
        return kind


async def resolve[T](convert: Callable[[Any], T], value: Any) -> T:
    """Convert an argument of an async call. ``request.user`` and querysets may query the database."""
    if issubclass(type(value), (LazyObject, models.QuerySet, Page)):
        return await sync_to_async(lambda: convert(value))()
    return convert(value)


def by_argument[T, R](items: list[tuple[T, Any]], results: Mapping[Any, R]) -> dict[T, R]:
    """Key results by the objects that the caller has passed."""
    return {item: results[key] for item, key in items if key in results}


def id_of(model: Any, target: Any, instance: Any) -> Any:
    """Return the field ``target`` of an instance, which must belong to ``model``."""
    model = model._meta.concrete_model
    if not isinstance(instance, model):
        raise Refused(f"expected a {model.__name__}, got {instance.__class__.__name__}")
    return getattr(instance, target.attname)


def _saved(instance: Any, key: Any) -> Any:
    if key is None:
        raise Refused(
            f"this {instance.__class__.__name__} is not in the database, so it cannot have likes"
        )
    return key


# -- The caller's transaction.atomic() block, as the like cache sees it.


def _has_transaction_id(connection: Any) -> bool:
    with connection.cursor() as cursor:  # The first write or row lock assigns an id.
        cursor.execute("SELECT pg_current_xact_id_if_assigned() IS NOT NULL")
        return bool(cursor.fetchone()[0])


def _may_hold_any_lock(current: OfConnection) -> bool:
    connection = current.connection
    if connection.vendor == "postgresql":
        return current.has_written or _has_transaction_id(connection)
    locks_at_start = connection.settings_dict["OPTIONS"].get("transaction_mode")
    return bool(current.last_statement or locks_at_start)


class AtomicBlock:
    """The ``CallerTransaction`` of a ``ModelStore``. It follows the calling thread's connection."""

    def __init__(self, store: ModelStore) -> None:
        self._store, self._schema = store, store.schema
        self.is_open, self.blocks_reads = store.in_transaction, store.excluded
        self.has_new_users = store.schema.has_uncommitted_users
        self.user_is_missing = store.schema.user_is_missing

    def may_hold_locks(self, items: Sequence[Id]) -> bool:
        connection = self._schema.connection
        if not self.is_open() or connection.vendor == "sqlite":
            return self.is_open()
        if connection.vendor == "postgresql" and not _has_transaction_id(connection):
            return False
        for delay in _PROBE_DELAYS:
            time.sleep(delay)
            if self._store.can_lock(items):
                return False
        return True

    def blockers(self, *, own: bool) -> list[Transaction]:
        """A flush also needs the user's row, and its hook can need any row of any database."""
        store = self._store
        found = store.other_transactions()
        if own and self.is_open():
            found += filter(None, [of_connection(self._schema.connection)])
        return [each for each in found if _may_hold_any_lock(each)]

    def statuses(
        self, pending: Mapping[Id, Mapping[Id, StateChange]], user: Id | None
    ) -> dict[Id, LikeStatus]:
        """Read each item's count and rows in one statement, so that no flush is counted twice.

        The store's own read takes several, and relies on a snapshot that the caller may not have.
        """
        schema = self._schema
        if schema.kinds is not None:
            return self._reactions(schema.kinds, pending, user)

        def likes_by(users: Sequence[Id]) -> Any:
            return schema.of_outer_item(schema.likes(users=users))

        has_row = Value(False) if user is None else Exists(likes_by([user]))
        columns = schema.item_id.attname, schema.count_or_zero(), has_row
        unchanged = batches(item for item in pending if not pending[item])
        changing = [[item] for item in pending if pending[item]]
        found = {}
        for batch in (*unchanged, *changing):
            changes = pending[batch[0]]
            saved = schema.count_of(likes_by([*changes])) if changes else Value(0)
            for item, count, liked, rows in schema.items(batch).values_list(*columns, saved):
                of_others = max(0, (count or 0) - rows)
                state = user is not None and after(changes.get(user), liked)
                key = batch[0] if changes else item  # A custom field may convert what it reads.
                found[key] = status_of(state, count_after(of_others, changes, {}))
        return found

    def _reactions(
        self, kinds: ModelKinds, pending: Mapping[Id, Mapping[Id, StateChange]], user: Id | None
    ) -> dict[Id, LikeStatus]:
        schema = self._schema
        uses = Counter(kinds.counts.values())
        kept = {kind: field for kind, field in kinds.counts.items() if uses[field] == 1}
        keys = [*map(require_kinds(self._store).checked_key, kept)]
        # A flush between the two statements changes a total, but not its part that has no rows.
        columns = schema.item_id.attname, *map(schema.without_rows, kept.values())
        found = {}
        for batch in batches(pending):
            users = {user, *(author for item in batch for author in pending[item])} - {None}
            groups = self._count_kinds(kinds, batch, users)
            for value, *without_rows in schema.items(batch).values_list(*columns):
                item = _stored_id(schema.target, value)
                rows = groups.get(item, ())
                numbers = Counter(dict(zip(keys, without_rows, strict=True)))
                for _, kind, number in rows:
                    numbers[kind] += number
                by_user = grouped((author, kind) for author, kind, _ in rows)
                states = {author: frozenset(own) for author, own in by_user.items()}
                changes = pending.get(item, {})
                state = user is not None and after(changes.get(user), states.get(user))
                found[item] = status_of(state, count_after(Tally(numbers), changes, states))
        return found

    def _count_kinds(
        self, kinds: ModelKinds, items: Sequence[Id], users: set[Any]
    ) -> Mapping[Id, Sequence[tuple[Any, str, int]]]:
        """Return each item's (user, kind, count). Everyone but ``users`` is counted under None."""
        schema = self._schema
        key_of = require_kinds(self._store).key
        user = schema.user.attname
        groups = {"fencepost_user": Case(When(Q((f"{user}__in", users)), then=F(user)))}
        if (text := schema.exact_text(kinds.field)) is not None:
            groups["fencepost_text"] = text
        number = Count("*")
        if not schema.is_unique:
            number += Count(user, distinct=True) - Count(user)
        columns = schema.item.attname, kinds.field.attname, *groups
        rows = schema.likes(items).annotate(**groups).values_list(*columns)
        return grouped(
            (
                _stored_id(schema.target, item),
                (_stored_id(schema.user, author), key_of(kinds.stored(kind)), count),
            )
            for item, kind, author, *_, count in rows.annotate(fencepost_count=number)
        )

    def on_commit(self, callback: Callable[[], None]) -> None:
        like_deletions.on_commit(self._schema.connection, callback)

    def callbacks(self) -> list[Callable[[], None]]:
        return like_deletions.callbacks(self._schema.connection)


def _stored_id(field: Any, value: Any) -> Any:
    """Return an id as the store knows it. The ORM may have read it as text or as a custom type."""
    return None if value is None else field.get_prep_value(field.to_python(value))
