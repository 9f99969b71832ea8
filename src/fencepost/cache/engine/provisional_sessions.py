"""Follows the writes whose ``save`` has left changes in an SQLAlchemy session's open transaction.

Their entries are removed when it ends, unless its commit proves that the value was saved. That needs
a ``save`` that has flushed, because a session can drop a change that it has not sent.
Only such a session gets listeners. A connection has no event after its commit.

This module has to guess which session a ``save`` has changed. Add no further case to it: a ``save``
that flushes or commits needs no guess, and any other may cost a miss.

To find unflushed changes, each write looks at every open session of its process. Hundreds of
concurrent sessions therefore multiply its CPU time.
"""

from __future__ import annotations

import asyncio
import contextlib
import weakref
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from concurrent import futures
from typing import Final

from sqlalchemy import Connection, event
from sqlalchemy.orm import Session, SessionTransaction
from sqlalchemy.util import await_only

from fencepost._core import undocumented
from fencepost._core.aio import run_to_end, running_loop
from fencepost._core.sync import shielded
from fencepost.cache.engine.provisional import Wait, Write, settle_all
from fencepost.cache.views.sessions import sqlalchemy as views
from fencepost.observe import log

_FOLLOWER: Final = "fencepost.provisional"
_MAX_COMPARED: Final = 100
_LOOP_WAIT: Final = 1.0


class _Level:
    """A session's transaction or savepoint."""

    committed: bool | None = None


class _Follower:
    """The writes in the current transaction of one session."""

    def __init__(self, session: Session) -> None:
        self._levels: defaultdict[SessionTransaction | None, _Level] = defaultdict(_Level)
        self._saved: list[Write] = []
        event.listen(session, "after_commit", self._on_commit)
        event.listen(session, "after_transaction_end", self._on_end)

    def add(self, session: Session, write: Write, warn: Callable[[], None]) -> None:
        if not self._saved:  # The application may drop the session without closing it.
            self._unseen_end = weakref.finalize(session, warn)
        self._saved.append(write)
        self._loop = running_loop()
        if undocumented.count_unflushed(session):
            write.may_stay = False
        transaction = _innermost(session)
        while transaction is not None:
            if transaction.nested or transaction.parent is None:
                write.joined.add(self._levels[transaction])
            transaction = transaction.parent

    def _on_commit(self, session: Session) -> None:
        if level := self._levels.get(_innermost(session)):
            level.committed = True
        if not (session.in_nested_transaction() or views.has_committed_everything(session)):
            for write in self._saved:
                write.may_stay = False

    def _on_end(self, session: Session, transaction: SessionTransaction) -> None:
        if transaction.parent is not None or not self._saved:
            return
        saved, self._saved = self._saved, []
        for level in self._levels.values():
            level.committed = bool(level.committed)
        self._levels.clear()
        if isinstance(session.bind, Connection) and session.bind.in_transaction():
            self._unseen_end()  # The session has only joined that transaction.
        self._unseen_end.detach()
        try:
            with shielded():
                settle_all(saved, _waiter(session, self._loop))
        except Exception:  # The outcome of the caller's commit must not change.
            log.exception("work that waited for the end of a transaction failed")


def _waiter(session: Session, loop: asyncio.AbstractEventLoop | None) -> Wait | None:
    """Return the way to use an async client's own connection from a listener, if there is one."""
    if views.is_async(session):
        return lambda work: await_only(run_to_end(work))
    if loop is None or not loop.is_running() or running_loop():
        return None
    # The wait has a limit, because the event loop may be waiting for this thread.
    return lambda work: futures.wait([asyncio.run_coroutine_threadsafe(work, loop)], _LOOP_WAIT)


def _innermost(session: Session) -> SessionTransaction | None:
    return session.get_nested_transaction() or session.get_transaction()


@contextlib.contextmanager
def watching(write: Write, warn: Callable[[], None]) -> Iterator[None]:
    """Surround a ``save``. ``warn`` is called for a transaction whose end cannot be seen."""
    own, passed = views.open_sessions()
    before = {each: _unflushed(each) for each in (*own, *passed)}

    def changed(sessions: Iterable[Session]) -> set[Session]:
        return {each for each in sessions if _unflushed(each) not in (None, before.get(each))}

    views.note_unflushed_changes(before)
    save = views.SaveObserver()
    try:
        with save:
            yield
    finally:  # The caller may catch the error of a save, and commit what it has written.
        own, still_passed = views.open_sessions()
        lenders = save.lenders()
        users = {*save.uncommitted(), *lenders.values(), *changed([*own, *save.claimed])}
        for user in users:
            on_unseen_end = _ignore if user in lenders else warn
            if isinstance(user, Connection):
                on_unseen_end()
            else:
                write.state.is_provisional = True
                _follow(user, write, on_unseen_end)
        if not (users or save.written):
            unused = (each for each in passed if still_passed.get(each, False) is passed[each])
            large = (each for each in own if undocumented.count_unflushed(each) > _MAX_COMPARED)
            for session in {*changed(unused), *large}:
                # The save may not have changed it, so the write keeps its revision, and nothing warns.
                write.may_stay = False
                _follow(session, write, _ignore)


def _ignore() -> None:
    pass


def _follow(session: Session, write: Write, warn: Callable[[], None]) -> None:
    if _FOLLOWER not in session.info:
        session.info[_FOLLOWER] = _Follower(session)
    session.info[_FOLLOWER].add(session, write, warn)


def _unflushed(session: Session) -> object:
    """Describe the changes that wait for a flush, or return None if there are none."""
    count = undocumented.count_unflushed(session)
    if not count:
        return None
    if count > _MAX_COMPARED:  # Comparing them for each write would make an import quadratic.
        return count
    with contextlib.suppress(RuntimeError):  # Another thread is changing the session.
        rows = (*session.new, *session.dirty)
        return count, [[*map(id, vars(row).values())] for row in rows]
    return object()
