"""Refuse a whole ``save()`` of a cached Django instance, which would write its old columns back.

A copy has a mark in its ``_state``, and its model gets wrappers that look for the mark. A method of the
instance itself would not do, because ``copy.copy()`` would give it to another instance.

The check is in ``save_base()``. That follows the model's own ``save()``, which may choose the fields, and
precedes the signals and the transaction, so a refusal changes nothing.
"""

# ruff: noqa: SLF001 (Django documents _meta, _state and _base_manager.)

import functools
from collections.abc import Callable, Iterable
from contextvars import ContextVar
from dataclasses import dataclass, replace
from typing import Any, Final, Self

from fencepost._libraries.django import undocumented
from fencepost.errors import Refused

_MARK: Final = "fencepost_copy"
_with_named_fields: Final[ContextVar[Any]] = ContextVar("fencepost_named_fields", default=None)
"""The copy whose running ``save()`` was given ``update_fields``."""


@dataclass(slots=True)
class _Mark:
    """The mark of a cached instance. The results of ``copy.copy()`` share it, so it never changes.

    Attributes:
        keys: The primary key of its row in each table of its model.
        refreshed: The fields that have been read from the database since.
    """

    keys: list[Any]
    refreshed: frozenset[str] = frozenset()

    def __deepcopy__(self, memo: object) -> Self:
        return self

    def __reduce__(self) -> tuple[Any, ...]:
        """Keep this class out of the application's pickles."""
        return bool, ()


def mark(instances: Iterable[Any]) -> None:
    """Make the instances that have a primary key refuse a whole ``save()`` over its row."""
    for instance in instances:
        model = instance.__class__
        if instance._state.adding and all(vars(instance).get(n) is None for n in key_names(model)):
            continue
        keys = [getattr(instance, name) for name in _guard(model)]
        setattr(instance._state, _MARK, _Mark(keys))


def key_names(model: Any) -> list[str]:
    """Return the attributes of the primary keys of a model's tables, in the order of its fields."""
    composite = getattr(model._meta, "pk_fields", ())  # Those are not primary_key.
    return [f.attname for f in model._meta.concrete_fields if f.primary_key or f in composite]


@functools.cache
def _guard(model: Any) -> list[str]:
    """Wrap the methods of a model, and return the name of the primary key of each of its tables."""
    _wrap(model, "save_base", _save_base)
    _wrap(model, "refresh_from_db", _refresh_from_db)
    for table in _tables(model):
        for link in filter(None, table._meta.parents.values()):
            if hasattr(descriptor := getattr(table, link.name), "get_object"):  # Or it is replaced.
                _guard_parent(descriptor)
    return [table._meta.pk.attname for table in _tables(model)]


@functools.cache
def _guard_parent(descriptor: Any) -> None:
    """Mark the parent of a copy, which Django builds from the copy's columns if it has them all."""

    def mark_parent(child: Any, parent: Any) -> None:
        needed = {field.attname for field in parent._meta.concrete_fields}
        if getattr(child._state, _MARK, None) and needed.isdisjoint(child.get_deferred_fields()):
            mark([parent])

    undocumented.after_related_lookup(descriptor, mark_parent)


@functools.cache
def notice_named_fields(base: Any) -> None:
    """Wrap ``Model.save()``, which makes up the ``update_fields`` of an instance with deferred fields."""
    _wrap(base, "save", _save)


def _wrap(model: Any, name: str, for_copy: Callable[..., Any]) -> None:
    """Pass the calls of a copy's method to ``for_copy``, with the copy and the original method."""
    own = vars(model).get(name)

    @functools.wraps(getattr(model, name))
    def wrapper(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        # A subclass of the model may have a mixin between it and Django's method.
        method = getattr(super(model, self), name) if own is None else own.__get__(self, type(self))
        if getattr(self._state, _MARK, None):
            return for_copy(self, method, args, kwargs)
        return method(*args, **kwargs)

    setattr(model, name, wrapper)


def _save(copy: Any, save: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    is_named = undocumented.model_arguments("save", args, kwargs).get("update_fields") is not None
    with _with_named_fields.set(copy if is_named else None):
        return save(*args, **kwargs)


def _save_base(copy: Any, save_base: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    given = undocumented.model_arguments("save_base", args, kwargs)
    if not _is_whole(copy, given.get("update_fields")):
        return save_base(*args, **kwargs)
    if _updates_its_row(copy, given.get("force_insert"), given.get("using")):
        raise Refused(
            f"this {type(copy).__name__} is a copy from a cache, so a whole save() could undo newer "
            "changes to its row; if you know which fields have changed, pass them as update_fields. "
            "Otherwise, as for a form or a serializer, read the row from the database and change that"
        )
    result = save_base(*args, **kwargs)
    vars(copy._state).pop(_MARK, None)  # It now has a row of its own.
    return result


def _is_whole(copy: Any, update_fields: Iterable[str] | None) -> bool:
    """Return whether a save writes all loaded columns, although its caller has not named them."""
    if update_fields is None:
        return True
    if _with_named_fields.get() is copy or not copy.get_deferred_fields():
        return False
    return {field.attname for field in _loaded_fields(copy)}.issubset(update_fields)


def _updates_its_row(copy: Any, force_insert: Any, using: str | None) -> bool:
    model = copy._meta.concrete_model
    inserted = (model,) if force_insert is True else force_insert or ()
    keys = getattr(copy._state, _MARK).keys
    same_keys = [
        (table, key)
        for table, key in zip(_tables(model), keys, strict=False)
        # A form or a URL may have given the same key as text.
        if str(getattr(copy, table._meta.pk.attname)) == str(key)
        and not issubclass(table, inserted)
    ]
    if copy._state.adding or using not in (None, copy._state.db):  # This may be an insert.
        rows = (table._base_manager.using(using).filter(pk=key) for table, key in same_keys)
        return any(each.exists() for each in rows)
    return bool(same_keys)


def _refresh_from_db(copy: Any, refresh: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    result = refresh(*args, **kwargs)
    given = undocumented.model_arguments("refresh_from_db", args, kwargs)
    state, fields, source = vars(copy._state), given.get("fields"), given.get("from_queryset")
    if not state.get(_MARK) or (source is not None and undocumented.defers_fields(source)):
        return result
    refreshed = state[_MARK].refreshed.union(fields or ())
    if fields is None or all({f.name, f.attname} & refreshed for f in _loaded_fields(copy)):
        del state[_MARK]
    else:
        state[_MARK] = replace(state[_MARK], refreshed=refreshed)
    return result


def _tables(model: Any) -> list[Any]:
    """Return the models whose tables hold an instance, starting with the topmost parent."""
    concrete = model._meta.concrete_model
    return [*reversed(concrete._meta.get_parent_list()), concrete]


def _loaded_fields(copy: Any) -> list[Any]:
    """Return the fields of the columns that a whole ``save()`` would update."""
    keys = key_names(type(copy))
    return [
        field
        for field in copy._meta.concrete_fields
        if field.attname in vars(copy) and field.attname not in keys
    ]
