"""Refuse a commit that would drop the edit of a rebuilt row. This module imports SQLAlchemy.

Attaching the row to a session is no remedy, because later queries of that session would then return
the cached columns. Only a rebuilt row gets this state, and only its edit adds the listeners.

A commit answers for an edit if it could have saved the original row:

- Its session was given to the call that returned the copy. A framework may read, edit and commit in
  three threads.
- It runs in the context of the edit, and its session already existed then.
- It runs in that context and request, and through a scoped session, which is created on first use.

A session's ``identity_map`` stands for the session, because ``close()`` replaces it.
"""

from __future__ import annotations

import dataclasses
import functools
import gc
import itertools
import weakref
from contextvars import ContextVar
from typing import Any, Final

from sqlalchemy import event
from sqlalchemy.orm import InstanceState, Session, SessionTransaction

from fencepost._core import undocumented
from fencepost.errors import Refused

_EDIT: Final = "fencepost_edit"
_MAX_EDITS: Final = 100  # A thread may edit rows for display, and never commit.
_numbers: Final = itertools.count()


@dataclasses.dataclass
class _Edit:
    """The first unsaved change of a row. It outlives that row, and keeps none of its values."""

    row: weakref.ref[Any]
    name: str
    number: int
    app_context: weakref.ref[Any] | None
    is_settled: bool = False

    def is_of_this_request(self) -> bool:
        """Return false if an earlier request of this thread has made the edit."""
        if self.app_context and (current := undocumented.live_app_context()):
            return self.app_context() is current
        for generation in (1, 2):  # Related rows refer to each other.
            if self.row() is not None:
                gc.collect(generation)
        return self.row() is not None


_edits: Final[ContextVar[tuple[_Edit, ...]]] = ContextVar("fencepost_edits", default=())


class RebuiltState(InstanceState[Any]):
    """The state of a saved row that has come from a cache or a job."""

    __slots__ = ()

    def _modified_event(self, dict_: Any, attr: Any, *args: Any, **kwargs: Any) -> None:
        super()._modified_event(dict_, attr, *args, **kwargs)
        if not self.detached or attr is None or undocumented.is_mirrored(dict_.get(attr.key)):
            return
        if (edit := vars(self).get(_EDIT)) is None or edit.is_settled:
            vars(self)[_EDIT] = _record(self, attr.key)

    def settle_edit(self) -> None:
        """Let commits ignore the row's edit."""
        if edit := vars(self).pop(_EDIT, None):
            edit.is_settled = True

    @property
    def load_options(self) -> Any:
        """SQLAlchemy's attribute. ``merge()`` has no event, but it reads this one."""
        if _EDIT in vars(self) and undocumented.is_called_by("_merge"):
            self.settle_edit()
        return vars(self).get("load_options", ())

    @load_options.setter
    def load_options(self, options: Any) -> None:
        vars(self)["load_options"] = options

    def __reduce_ex__(self, protocol: Any) -> Any:
        """Keep this class out of the application's pickles."""
        return object.__new__, (InstanceState,), self.__getstate__()


def _record(state: Any, attribute: str) -> _Edit:
    _listen()
    app_context = undocumented.live_app_context()
    name = f"{state.class_.__name__}.{attribute}"
    edit = _Edit(state.obj, name, next(_numbers), app_context and weakref.ref(app_context))
    _edits.set((*_edits.get()[-_MAX_EDITS:], edit))
    for session in undocumented.all_sessions():
        vars(session.identity_map).setdefault("fencepost_since", edit.number)
    given = state.fencepost_session()
    if isinstance(given := getattr(given, "sync_session", given), Session):
        notes = vars(given.identity_map)
        notes["fencepost_edits"] = (*notes.get("fencepost_edits", ())[-_MAX_EDITS:], edit)
    return edit


@functools.cache
def _listen() -> None:
    event.listen(Session, "before_commit", _on_commit)
    event.listen(Session, "after_soft_rollback", _on_rollback)
    event.listen(Session, "detached_to_persistent", _on_add, raw=True)


def _settle(session: Session) -> list[_Edit]:
    """Return the edits that a session answers for. Each is returned only once."""
    notes = vars(session.identity_map)
    own = [edit for edit in notes.pop("fencepost_edits", ()) if not edit.is_settled]
    if others := [edit for edit in _edits.get() if not edit.is_settled]:
        is_scoped = undocumented.is_in_scoped_session()
        for edit in others:
            if edit.number >= notes.get("fencepost_since", edit.number + 1):
                own.append(edit)
            elif is_scoped:
                own += [edit] if edit.is_of_this_request() else []
                edit.is_settled = True
    for edit in own:
        edit.is_settled = True
    return own


def _on_commit(session: Session) -> None:
    if not session.in_nested_transaction() and (edits := _settle(session)):
        raise Refused(
            f"this commit would not save the change to {edits[0].name}, because that row is a copy "
            "from a cache or a job; if the change must be saved, get the row with session.get(), "
            "and change that. If it is only for display, make it with "
            "sqlalchemy.orm.attributes.set_committed_value()"
        )


def _on_rollback(session: Session, transaction: SessionTransaction) -> None:
    if transaction.parent is None:
        _settle(session)


def _on_add(session: Session, state: Any) -> None:
    if isinstance(state, RebuiltState):
        state.settle_edit()
