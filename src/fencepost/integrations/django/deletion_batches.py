"""Lets a receiver handle all objects of a deletion at once.

Django sends ``pre_delete`` and ``post_delete`` for each object, and neither signal names the others.
Only its ``Collector`` has them, so a wrapper records which collector is at work.
"""

from __future__ import annotations

from contextvars import ContextVar
from functools import cache, wraps
from typing import Any, Final

from django.db.models.deletion import Collector

from fencepost.integrations.django import undocumented

# Each collected object's id() leads to its collector and to the model under which it is listed.
_collected: Final[ContextVar[dict[int, tuple[Any, Any]]]] = ContextVar("fencepost_deletion")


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
            return delete(collector, *args, **kwargs)
        finally:
            _collected.reset(token)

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
