"""Observes the transactions and statements of all engines, and keeps them on SQLAlchemy's fast path.

One listener of a connection's event on the ``Engine`` class, even an empty one, sends every statement
of the process through all of those events. The events of dialects, pools and sessions do not. None of
them reports each begin and end, so four methods of the transaction class are wrapped.
"""

import functools
from collections.abc import Callable
from typing import Any, Final

from sqlalchemy import Connection, Dialect, RootTransaction, event

from fencepost._libraries.sqlalchemy import undocumented

ON_CURSOR: Final = ("do_execute", "do_executemany", "do_execute_no_params")
StatementListener = Callable[[Any, str], None]
TransactionListener = Callable[[Connection], object]

# Features are imported while other threads run statements. A list may grow while they iterate it,
# but SQLAlchemy's own collections of listeners would raise.
_statement_listeners: Final[list[StatementListener]] = []
_begin_listeners: Final[list[TransactionListener]] = []
_end_listeners: Final[list[Callable[[Any, Any], None]]] = []


def before_statement(listener: StatementListener) -> StatementListener:
    """Call a listener with each statement's execution context and text, after ``before_cursor_execute``."""
    _statement_listeners.append(listener)
    return listener


def after_statement(context: Any, listener: Callable[[], None]) -> None:
    """Call a listener once, if the statement of an execution context succeeds."""
    post_exec = context.post_exec

    def finish() -> None:
        vars(context).pop("post_exec", None)  # It refers to the context.
        post_exec()
        listener()

    context.post_exec = finish


def before_begin(listener: TransactionListener) -> TransactionListener:
    """Call a listener when a connection begins a transaction, before the listeners of ``begin``."""
    _begin_listeners.append(listener)
    _wrap_begin()
    return listener


def after_end(
    listener: Callable[[Connection, bool], None], before: Callable[[Connection, bool], None]
) -> None:
    """Call a listener when a connection's transaction has ended, with whether it has committed.

    ``before`` is called first, with whether the transaction is about to commit.
    """

    def wrap(method: Callable[[RootTransaction], None], commits: bool) -> Any:
        @functools.wraps(method)
        def end(self: RootTransaction) -> None:
            if self.connection.get_transaction() is not self:
                return method(self)
            try:
                before(self.connection, commits)
                method(self)
            except BaseException:
                listener(self.connection, False)
                raise
            return listener(self.connection, commits)

        return end

    for name in ("commit", "rollback", "close"):
        setattr(RootTransaction, name, wrap(getattr(RootTransaction, name), name == "commit"))


def after_session_end(listener: Callable[[Any, Any], None], *, first: bool = False) -> None:
    """Call a listener with a session and each of its transactions that has ended.

    SQLAlchemy skips its event if the caller is cancelled while the pool resets a connection.
    """
    from sqlalchemy.orm import Session, SessionTransaction

    event.listen(Session, "after_transaction_end", listener, insert=first)
    _end_listeners.insert(0 if first else len(_end_listeners), listener)
    _wrap_close(SessionTransaction)


@functools.cache
def _wrap_close(transaction_class: Any) -> None:
    close = transaction_class.close

    @functools.wraps(close)
    def close_and_report(self: Any, invalidate: bool = False) -> None:
        try:
            close(self, invalidate)
        except BaseException:
            if self.parent is None and not self.session.in_transaction():
                for listener in _end_listeners:
                    listener(self.session, self)
            raise

    transaction_class.close = close_and_report


@functools.cache
def _wrap_begin() -> None:
    construct = RootTransaction.__init__

    @functools.wraps(construct)
    def begin(self: RootTransaction, connection: Connection, *args: Any, **kwargs: Any) -> None:
        for listener in _begin_listeners:
            listener(connection)
        construct(self, connection, *args, **kwargs)

    RootTransaction.__init__ = begin  # type: ignore[method-assign]


def _on_statement(_cursor: object, statement: str, *rest: Any) -> None:
    if (context := rest[-1]) is not None:  # A dialect's own statements may have none.
        for listener in _statement_listeners:
            listener(context, statement)


for _name in ON_CURSOR:
    event.listen(Dialect, _name, _on_statement)
    # A listener of the application that runs the statement itself ends the chain.
    undocumented.move_listener_first(Dialect, _name, _on_statement)
