"""The sync and async APIs have the same documented methods."""

from __future__ import annotations

import annotationlib
import inspect
from typing import TYPE_CHECKING, Any

import pytest

import fencepost
from fencepost import cache, election, hotkeys, jobs, likes, lock, testing
from fencepost.jobs import outbox

if TYPE_CHECKING:
    pass

PAIRS = [
    (fencepost.Client, fencepost.AsyncClient),
    (likes.Likes, likes.AsyncLikes),
    (likes.Reactions, likes.AsyncReactions),
    (likes.SqlLikes, likes.AsyncSqlLikes),
    (cache.Cache, cache.AsyncCache),
    (cache.WriteBehind, cache.AsyncWriteBehind),
    (lock.Lock, lock.AsyncLock),
    (lock.Lease, lock.AsyncLease),
    (lock.Locks, lock.AsyncLocks),
    (lock.Semaphore, lock.AsyncSemaphore),
    (lock.RWLock, lock.AsyncRWLock),
    (lock.RWSide, lock.AsyncRWSide),
    (lock.Leases, lock.AsyncLeases),
    (fencepost.Quorum, fencepost.AsyncQuorum),
    (lock.FencedScript, lock.AsyncFencedScript),
    (jobs.Jobs, jobs.AsyncJobs),
    (jobs.JobHandle, jobs.AsyncJobHandle),
    (jobs.SyncTask, jobs.AsyncTask),
    (jobs.ChainTask, jobs.AsyncChainTask),
    (jobs.SyncTiming, jobs.AsyncTiming),
    (jobs.DeadJobs, jobs.AsyncDeadJobs),
    (jobs.Worker, jobs.AsyncWorker),
    (testing.DueJobs, testing.AsyncDueJobs),
    (outbox.Relay, outbox.AsyncRelay),
    (election.Election, election.AsyncElection),
    (election.Term, election.AsyncTerm),
    (election.Lead, election.AsyncLead),
    (hotkeys.HotKeys, hotkeys.AsyncHotKeys),
]


ASYNC_NAMES = {"aclose": "close", "__aenter__": "__enter__", "__aexit__": "__exit__"}
SPECIAL = {"__init__", *ASYNC_NAMES, *ASYNC_NAMES.values()}


def public_methods(cls: type) -> dict[str, list[tuple[str, str, str]]]:
    """Return the parameters of each public method, under its name in the sync API."""
    methods: dict[str, list[tuple[str, str, str]]] = {}
    for name in dir(cls):
        method: Any = inspect.getattr_static(cls, name)
        method = getattr(method, "__func__", method)
        if name.startswith("_") and name not in SPECIAL:
            continue
        if isinstance(method, property):
            methods[name] = []
        elif inspect.isfunction(method):
            parameters = inspect.signature(method).parameters.values()
            methods[ASYNC_NAMES.get(name, name)] = [
                (p.name, p.kind.name, repr(p.default)) for p in parameters
            ]
    return methods


def pair_faults(sync: type, asynchronous: type) -> list[str]:
    """List the differences between a sync class and its async counterpart."""
    sync_methods, async_methods = public_methods(sync), public_methods(asynchronous)
    faults = [
        f"only one of them has {name}"
        for name in sorted(sync_methods.keys() ^ async_methods.keys())
    ]
    return faults + [
        f"{name} takes {sync_methods[name]} and {async_methods[name]}"
        for name in sorted(sync_methods.keys() & async_methods.keys())
        if sync_methods[name] != async_methods[name]
    ]


class _Sync:
    def get(self, key: str, *, wait: float = 1) -> None: ...
    def close(self) -> None: ...


class _Async:
    async def get(self, key: str, *, wait: float = 1) -> None: ...
    async def aclose(self) -> None: ...


class _Renamed(_Async):
    async def get(self, name: str, *, wait: float = 1) -> None: ...


class _OtherDefault(_Async):
    async def get(self, key: str, *, wait: float = 2) -> None: ...


class _More(_Async):
    async def peek(self) -> None: ...


@pytest.mark.parametrize("bad", [_Renamed, _OtherDefault, _More])
def test_mismatched_pair_is_detected(bad: type) -> None:
    assert pair_faults(_Sync, _Async) == []
    assert pair_faults(_Sync, bad)


@pytest.mark.parametrize(("sync", "asynchronous"), PAIRS, ids=lambda cls: cls.__name__)
def test_sync_and_async_classes_have_the_same_signatures(sync: type, asynchronous: type) -> None:
    assert pair_faults(sync, asynchronous) == []
    assert len(public_methods(sync)) > 1


def written_annotations(method):
    function = getattr(method, "func", method)  # It may be a cached_property.
    return annotationlib.get_annotations(function, format=annotationlib.Format.STRING)


@pytest.mark.parametrize("cls", [cls for pair in PAIRS for cls in pair])
def test_public_methods_have_help_text_and_typed_options(cls):
    for name, method in inspect.getmembers(cls, inspect.isroutine):
        if not name.startswith("_"):
            assert inspect.getdoc(method), name
            assert written_annotations(method).get("options") != "Any", name


@pytest.mark.parametrize("cls", [fencepost.Client, fencepost.Quorum])
def test_inherited_constructors_do_not_return_self(cls):
    """Jedi reads ``Self`` as the base class, and would complete none of the features."""
    constructors = inspect.getmembers(cls, inspect.ismethod)
    assert constructors
    assert [
        name for name, each in constructors if "Self" in written_annotations(each).values()
    ] == []
