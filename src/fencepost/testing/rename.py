"""Give a client another namespace, together with the objects that were created from it.

Each object computes its keys once, often on import. Locks are too short-lived for their client to
list them, so the objects are found on the heap. ``attach.reopen`` then rebuilds the journals.
"""

# ruff: noqa: SLF001

import gc
from collections.abc import Callable, Iterator
from dataclasses import replace
from operator import attrgetter
from typing import Any, Final, NamedTuple

from fencepost._core.keys import cache_prefix, job_keys
from fencepost.cache.engine.base import CacheBase
from fencepost.client import AsyncClient, Client
from fencepost.election.base import ElectionBase
from fencepost.hotkeys.api import HotKeysBase
from fencepost.hotkeys.protocol import tracker_context
from fencepost.jobs.binding import QueueBinding
from fencepost.jobs.destination import Destination
from fencepost.likes.base import LikesBase
from fencepost.lock.base import LockBase
from fencepost.lock.quorum.single import QuorumOfOne
from fencepost.lock.shared import _RWLock


class Rule(NamedTuple):
    """How the instances of one class follow their client.

    Attributes:
        kind: The class.
        client: The path of the attribute that holds the client.
        stored: The last attribute that depends on the namespace. A failed constructor omits it.
        update: Gives an instance the namespace.
    """

    kind: type
    client: str
    stored: str
    update: Callable[[Any, str], None]


def rename(client: Client | AsyncClient, namespace: str) -> None:
    """Change the namespace of a closed client."""
    client.namespace = namespace
    kinds = {id(kind) for rule in RULES for kind in _with_subclasses(rule.kind)}
    gc.unfreeze()  # Frozen objects are not listed, and would keep using the application's keys.
    instances = [each for each in gc.get_objects() if id(type(each)) in kinds]
    for rule in RULES:
        for each in instances:
            applies = isinstance(each, rule.kind) and hasattr(each, rule.stored)
            if applies and attrgetter(rule.client)(each).namespace == namespace:
                rule.update(each, namespace)


def _with_subclasses(kind: type[object]) -> Iterator[type]:
    yield kind
    for subclass in kind.__subclasses__():
        yield from _with_subclasses(subclass)


def _attribute(owner: Any, namespace: str) -> None:
    owner.namespace = namespace


def _cache(cache: Any, namespace: str) -> None:
    prefix = cache_prefix(namespace, cache.name)
    object.__setattr__(cache._context, "prefix", prefix)  # Other objects share this context.
    if cache._local._prefix != prefix:
        cache._local.__init__(cache._client, prefix, cache.options)


def _queue(queue: QueueBinding, namespace: str) -> None:
    if queue.context.namespace != namespace:
        keys = job_keys(namespace, queue.name)
        queue.context = replace(queue.context, keys=keys, namespace=namespace)
        queue.destination = Destination(queue.client, keys)


def _lock(lock: LockBase[Any], namespace: str) -> None:
    lock._target = lock._target.renamed(namespace, lock.name)


def _rwlock(lock: _RWLock, namespace: str) -> None:
    lock._read_target = lock._read_target.renamed(namespace, lock.name)
    lock._write_target = lock._write_target.renamed(namespace, lock.name)


def _election(election: ElectionBase[Any], namespace: str) -> None:
    election._target = election._lock()._target


def _hotkeys(hotkeys: HotKeysBase, namespace: str) -> None:
    hotkeys._context = tracker_context(namespace)


RULES: Final = [
    Rule(QuorumOfOne, "_client", "namespace", _attribute),  # It is the client of some locks.
    Rule(LockBase, "_client", "_target", _lock),
    Rule(_RWLock, "_client", "_write_target", _rwlock),
    Rule(ElectionBase, "_client", "_target", _election),
    Rule(CacheBase, "_client", "_context", _cache),
    Rule(LikesBase, "_client", "namespace", _attribute),
    Rule(QueueBinding, "client", "destination", _queue),
    Rule(HotKeysBase, "_client", "_context", _hotkeys),
]
"""They apply in this order. ``testing.django.shared`` adds those of Django's cache backends."""
