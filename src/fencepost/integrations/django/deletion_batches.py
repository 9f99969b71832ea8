"""Lets a receiver handle all objects of a deletion at once.

Django sends ``pre_delete`` and ``post_delete`` for each object, and neither signal names the others.
Only its ``Collector`` has them, so a wrapper records which collector is at work.
"""

# Django documents Model._meta as public API.
# ruff: noqa: SLF001

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from functools import cache, wraps
from typing import Any, Final

from django.db import transaction
from django.db.models.deletion import Collector

from fencepost.integrations.django import undocumented


class _Postponed:
    """The callbacks for the end of one deletion.

    Django clears the primary keys after its own commit, so ``on_commit()`` callbacks may read them.
    The commit now comes later, so the keys are put back until then.
    """

    def __init__(self, collector: Any) -> None:
        self._collector = collector
        self._callbacks: list[Callable[[], None]] = []
        self._keys = [*self._read_keys()]

    def add(self, callback: Callable[[], None]) -> None:
        if not self._callbacks:  # A pre_delete receiver may have loaded a relation.
            self._keys = [*self._read_keys()]
        self._callbacks.append(callback)

    def _read_keys(self) -> Iterator[tuple[Any, Any, Any, Any]]:
        """Yield each object, its key's field, the key, and the object that a relation has loaded."""
        for model, instances in undocumented.collected_objects(self._collector).items():
            field = model._meta.pk
            for instance in instances:
                related = undocumented.loaded_relation(instance, field)
                yield instance, field, getattr(instance, field.attname), related

    def run(self) -> None:
        for instance, field, key, related in self._keys:
            setattr(instance, field.attname, key)
            if related is not None:
                undocumented.set_loaded_relation(instance, field, related)
        for callback in self._callbacks:
            callback()

    def clear_keys(self) -> None:
        for instance, field, *_ in self._keys:
            setattr(instance, field.attname, None)


# Each collected object's id() leads to its collector and to the model under which it is listed.
_collected: Final[ContextVar[dict[int, tuple[Any, Any]]]] = ContextVar("fencepost_deletion")
_postponed: Final[ContextVar[_Postponed]] = ContextVar("fencepost_after_deletion")
postponing_models: Final[list[Any]] = []
"""The concrete models whose deletions wait for the callbacks of ``postpone``."""


@cache
def install() -> None:
    """Start to record deletions. This does not change what they do."""
    delete = Collector.delete

    @wraps(delete)
    def recording(collector: Any, *args: Any, **kwargs: Any) -> Any:
        collected: dict[int, tuple[Any, Any]] = {}
        for model, instances in undocumented.collected_objects(collector).items():
            collected.update(dict.fromkeys(map(id, instances), (collector, model)))
        token = _collected.set(collected)
        try:
            with _postponing(collector):
                return delete(collector, *args, **kwargs)
        finally:
            _collected.reset(token)

    Collector.delete = recording


@contextlib.contextmanager
def _postponing(collector: Any) -> Iterator[None]:
    """Keep a deletion's transaction open for its postponed callbacks, if it can have any."""
    models = undocumented.collected_objects(collector)
    if not any(model._meta.concrete_model in postponing_models for model in models):
        yield
        return
    postponed = _Postponed(collector)
    with transaction.atomic(undocumented.collector_alias(collector), savepoint=False):
        token = _postponed.set(postponed)
        try:
            yield
        finally:
            _postponed.reset(token)
        postponed.run()
    postponed.clear_keys()


def batch_ending_with(instance: Any) -> list[Any]:
    """Return all deleted objects of a model for the last of them, and none for the others.

    By then, the project's own receivers have seen the other objects. A signal that no collector has
    sent is a batch of one.
    """
    if (found := _collected.get({}).get(id(instance))) is None:
        return [instance]
    collector, model = found
    instances = undocumented.collected_objects(collector)[model]
    return instances if instances[-1] is instance else []


def postpone(callback: Callable[[], None]) -> None:
    """Run a callback after all rows and signals of a deletion of ``postponing_models``, or else now."""
    if (postponed := _postponed.get(None)) is None:
        callback()
    else:
        postponed.add(callback)
