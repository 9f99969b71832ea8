"""Refuse a commit that would drop the edit of a rebuilt row. This module imports SQLAlchemy.

Attaching the row to a session is no remedy, because later queries of that session would then return
the cached columns. Only a rebuilt row gets this state, and only its edit adds the listeners.
A change through a backref, as in ``Comment(author=row)``, is no edit, because the other row saves it.

A commit answers for an edit if it could have saved the original row:

- Its session was given to the call that returned the copy. A framework may read, edit and commit in
  three threads.
- It runs in the context of the edit, and its session already existed then.
- It runs in that context in the session of a ``scoped_session``, which is created on first use, and no ``remove()``
  or ``close()`` has ended the request since the edit.

A session's ``identity_map`` stands for the session, because ``close()`` replaces it.
"""

import dataclasses
import functools
from contextvars import ContextVar
from typing import Any, Final

from sqlalchemy import event
from sqlalchemy.orm import InstanceState, Session, SessionTransaction, scoped_session
from sqlalchemy.util import ScopedRegistry, ThreadLocalRegistry

from fencepost._libraries.sqlalchemy import undocumented
from fencepost.errors import Refused

_EDIT: Final = "fencepost_edit"
_MIRRORED: Final = "fencepost_mirrored"
_SCOPED: Final = "_fencepost_is_scoped"
_MAX_EDITS: Final = 100  # A thread may edit rows for display, and never commit.


@dataclasses.dataclass
class _Edit:
    """The first unsaved change of a row. It outlives that row, and keeps none of its values."""

    name: str
    number: int
    is_settled: bool = False
    is_of_this_request: bool = True


_edits: Final[ContextVar[tuple[_Edit, ...]]] = ContextVar("fencepost_edits", default=())


class RebuiltState(InstanceState[Any]):
    """The state of a saved row that has come from a cache or a job."""

    __slots__ = ()

    def _modified_event(self, dict_: Any, attr: Any, *args: Any, **kwargs: Any) -> None:
        super()._modified_event(dict_, attr, *args, **kwargs)
        if not self.detached or attr is None or attr is vars(self).get(_MIRRORED):
            return
        if undocumented.is_shared_with_a_session(dict_.get(attr.key)):
            return
        if (edit := vars(self).get(_EDIT)) is None or edit.is_settled:
            vars(self)[_EDIT] = _record(self, attr.key)

    def settle_edit(self) -> None:
        """Let commits ignore the row's edit."""
        if edit := vars(self).pop(_EDIT, None):
            edit.is_settled = True

    def __reduce_ex__(self, protocol: Any) -> Any:
        """Keep this class out of the application's pickles."""
        return object.__new__, (InstanceState,), self.__getstate__()


def _record(state: Any, attribute: str) -> _Edit:
    _listen()
    name = f"{state.class_.__name__}.{attribute}"
    edit = _Edit(name, undocumented.session_serial())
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
    undocumented.wrap_merge(Session, _settling)
    for registry in (ScopedRegistry, ThreadLocalRegistry):
        registry.__call__ = _marking_scoped(registry.__call__)  # type: ignore[method-assign]
        registry.clear = _ending_request(registry.clear)  # type: ignore[method-assign]
    scoped_session.close = _ending_request(scoped_session.close)  # type: ignore[method-assign]


def _mirroring(change: Any) -> Any:
    """Wrap a method through which a backref changes an attribute of the other row."""

    @functools.wraps(change)
    def wrapper(
        attr: Any, state: Any, dict_: Any, value: Any, initiator: Any, *args: Any, **options: Any
    ) -> Any:
        if type(state) is not RebuiltState or initiator is None:
            return change(attr, state, dict_, value, initiator, *args, **options)
        vars(state)[_MIRRORED] = attr
        try:
            return change(attr, state, dict_, value, initiator, *args, **options)
        finally:
            vars(state).pop(_MIRRORED, None)

    return wrapper


def _settling(merge: Any) -> Any:
    """Wrap the method that copies a row and its edit into a session. It has no event."""

    @functools.wraps(merge)
    def wrapper(session: Session, state: Any, *args: Any, **options: Any) -> Any:
        merged = merge(session, state, *args, **options)
        _on_add(session, state)
        return merged

    return wrapper


def _marking_scoped(find: Any) -> Any:
    """Wrap the method through which a scoped session finds or creates its session."""

    @functools.wraps(find)
    def wrapper(registry: object) -> Any:
        found = find(registry)
        if _edits.get() and isinstance(session := getattr(found, "sync_session", found), Session):
            setattr(session, _SCOPED, True)
        return found

    return wrapper


def _ending_request(clear: Any) -> Any:
    """Wrap a scoped session's ``close()``, or what ``remove()`` calls, even if no session has been created."""

    @functools.wraps(clear)
    def wrapper(registry: object) -> None:
        for edit in _edits.get():
            edit.is_of_this_request = False
        clear(registry)

    return wrapper


def _settle(session: Session) -> list[_Edit]:
    """Return the edits that a session answers for. Each is returned only once."""
    notes = vars(session.identity_map)
    own = [edit for edit in notes.pop("fencepost_edits", ()) if not edit.is_settled]
    for edit in _edits.get():
        if edit.is_settled:
            continue
        if session.hash_key < edit.number:
            is_own = edit.number >= notes.get("fencepost_since", edit.number + 1)
        else:
            is_own = edit.is_of_this_request and hasattr(session, _SCOPED)
        if is_own:
            own.append(edit)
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


undocumented.wrap_backrefs(_mirroring)
