"""Lets a receiver handle all objects of a deletion at once.

Django sends ``pre_delete`` and ``post_delete`` for each object, and neither signal names the others.
Only its ``Collector`` has them, so a wrapper records which collector is at work.
"""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from functools import cache, wraps
from typing import Any, Final

from django.db.models.deletion import Collector

from fencepost.integrations.django import undocumented

# Each collected object's id() leads to its collector and to the model under which it is listed.
_collected: Final[ContextVar[dict[int, tuple[Any, Any]]]] = ContextVar("fencepost_deletion")
_postponed: Final[ContextVar[list[Callable[[], None]]]] = ContextVar("fencepost_after_deletion")


@cache
def install() -> None:
    """Start to record deletions. This does not change what they do."""
    delete = Collector.delete

    @wraps(delete)
    def recording(collector: Any, *args: Any, **kwargs: Any) -> Any:
        collected: dict[int, tuple[Any, Any]] = {}
        for model, instances in undocumented.collected_objects(collector).items():
            collected.update(dict.fromkeys(map(id, instances), (collector, model)))
        postponed: list[Callable[[], None]] = []
        collected_token = _collected.set(collected)
        postponed_token = _postponed.set(postponed)
        try:
            result = delete(collector, *args, **kwargs)
        finally:
            _collected.reset(collected_token)
            _postponed.reset(postponed_token)
        for callback in postponed:
            callback()
        return result

    Collector.delete = recording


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


def after_rows_of(model: Any, instance: Any, callback: Callable[[], None]) -> None:
    """Run a callback once the deletion that has just removed ``instance`` is done with a model.

    That is usually now. Across a nullable key, Django may delete the dependent objects last.
    """
    if (found := _collected.get({}).get(id(instance))) is not None:
        collector, current = found
        order = [*undocumented.collected_objects(collector)]
        if any(issubclass(each, model) for each in order[order.index(current) + 1 :]):
            _postponed.get().append(callback)
            return
    callback()
