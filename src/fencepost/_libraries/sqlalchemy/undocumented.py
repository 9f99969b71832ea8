"""The private attributes of SQLAlchemy that have no public interface.

Check this module when SQLAlchemy is updated.
``orm_rows`` also relies on the names under which SQLAlchemy keeps its state in a mapped object, and
``detached_rows`` on the method that each change of an attribute calls.
"""

# ruff: noqa: SLF001

import sys
from collections.abc import Callable, Collection
from typing import Any, Final, cast

# The modules whose listeners only observe, and set nothing in a transaction.
_OBSERVERS: Final = (
    "fencepost.",
    "sentry_sdk.integrations.",
    "opentelemetry.instrumentation.",
    "ddtrace.contrib.",
)


def engine_isolation_level(dialect: Any) -> str | None:
    """Return the level that was passed to ``create_engine``, if any."""
    return cast("str | None", dialect._on_connect_isolation_level)


def session_serial() -> int:
    """Return a number between the ``hash_key`` of existing sessions and of later ones."""
    return int(sys.modules["sqlalchemy.orm.session"]._new_sessionid())


def open_sessions() -> list[Any]:
    """Return the sessions that are in a transaction."""
    return [session for session in all_sessions() if session.in_transaction()]


def all_sessions() -> list[Any]:
    """Return the sessions of this process. The application may not have imported the ORM."""
    sessions = getattr(sys.modules.get("sqlalchemy.orm.session"), "_sessions", None)
    found = [reference() for reference in sessions.valuerefs()] if sessions else []
    return [session for session in found if session is not None]


def connections_of(session: Any) -> dict[Any, bool]:
    """Map a session's connections to whether its commit would commit their transactions."""
    joined = getattr(session.get_transaction(), "_connections", {}).copy()
    return {
        connection: commits and transaction is connection.get_transaction()
        for connection, transaction, commits, *_ in joined.values()
    }


def binds_of(session: Any) -> list[Any]:
    """Return the engines and connections that a session or a sessionmaker was given."""
    settings = getattr(session, "kw", None) or getattr(session, "__dict__", {})
    by_table = settings.get("binds") or settings.get("_Session__binds") or {}
    return [*filter(None, (settings.get("bind"), *by_table.values()))]


def is_in_begin_block(connection: Any) -> bool:
    """Return whether a ``with`` block will end a connection's transaction. It may be gone."""
    return connection is None or connection._trans_context_manager is not None


def is_sqlalchemy_greenlet(greenlet: object) -> bool:
    """Return whether SQLAlchemy's async API has started a greenlet."""
    return type(greenlet).__name__ == "_AsyncIoGreenlet"


def invalidate_pool(connection: Any, error: Exception) -> None:
    """Replace a pool's connections as SQLAlchemy does after a disconnect."""
    connection.engine.pool._invalidate(connection.connection, error)
    connection.invalidate(error)


def pool_queue(pool: Any) -> Any:
    """Return the queue of a ``QueuePool``."""
    return pool._pool


def similar_pool(pool: Any, kind: Any, **options: Any) -> Any:
    """Return an empty pool with the creator of ``pool``, and with its present and future listeners."""
    similar = kind(pool._creator, recycle=pool._recycle, dialect=pool._dialect, **options)
    similar.dispatch = pool.dispatch
    return similar


def take_record(similar: Any, pool: Any) -> Any:
    """Take a connection record from a ``similar_pool``. It reconnects if ``pool`` was invalidated."""
    similar._invalidate_time = pool._invalidate_time
    return similar._do_get()


def close_idle_record(pool: Any) -> None:
    """Close an idle connection or raise ``Empty``. Unlike ``dispose``, this keeps the pool's limit."""
    record = pool._pool.get(False)
    try:
        record.close()
    finally:
        pool._dec_overflow()


def pool_limit(pool: Any) -> int:
    """Return the number of connections at which a pool makes its callers wait."""
    return int(pool.size() + pool._max_overflow)


def has_application_listeners(connection: Any, *events: str) -> bool:
    """Return whether an engine or its class has listeners that may do more than observe."""
    listeners = [each for name in events for each in getattr(connection.engine.dispatch, name)]
    return not all(_module_of(listener).startswith(_OBSERVERS) for listener in listeners)


def move_listener_first(target: Any, event: str, listener: Any) -> None:
    """Let a class-level listener precede the others.

    SQLAlchemy ignores ``insert=True`` for the events of a dialect.
    """
    for listeners in list(getattr(target.dispatch, event)._clslevel.values()):
        if listener in listeners and listeners[0] is not listener:  # A thread may be calling them.
            listeners.remove(listener)
            listeners.appendleft(listener)


def _module_of(listener: Any) -> str:
    """Return the module of a listener, which SQLAlchemy may have wrapped in a function."""
    if getattr(listener, "__name__", "") == "wrap_before_cursor_execute" and listener.__closure__:
        listener = listener.__closure__[0].cell_contents
    return getattr(listener, "__module__", None) or ""


def has_unflushed(session: Any) -> bool:
    """Return whether a session has changed objects, in constant time."""
    return not session._is_clean()


def after_object_change(listener: Callable[[Any], None], is_needed: Collection[object]) -> None:
    """Call a listener with each session that gets a new, changed or deleted object.

    Assignments are frequent, so they are reported only while ``is_needed`` is not empty.
    """
    orm = sys.modules["sqlalchemy.orm"]
    attach, modify = orm.Session._before_attach, orm.InstanceState._modified_event
    session_of = orm.session._sessions.get

    def before_attach(session: Any, state: Any, row: object) -> Any:
        is_new = attach(session, state, row)  # It begins the transaction.
        listener(session)
        return is_new

    def modified_event(
        state: Any, values: Any, name: Any, old: Any, *more: Any, **flags: Any
    ) -> None:
        if more or flags:
            modify(state, values, name, old, *more, **flags)
        else:  # This call is much faster.
            modify(state, values, name, old)
        if is_needed and state.session_id:
            listener(session_of(state.session_id))

    orm.Session._before_attach, orm.InstanceState._modified_event = before_attach, modified_event


def is_writing_objects(session: Any) -> bool:
    """Return whether a flush is sending its statements. Bulk methods do not count."""
    return bool(getattr(session, "_warn_on_events", False))


def assigned_rows(statement: Any) -> list[dict[Any, Any]]:
    """Return the rows that ``values()`` has given an INSERT or UPDATE, at least one."""
    rows = [
        row if isinstance(row, dict) else dict(zip(statement.table.c, row, strict=False))
        for rows in statement._multi_values
        for row in rows
    ]
    ordered = getattr(statement, "_ordered_values", None)  # Only SQLAlchemy 2.0 keeps them apart.
    return rows or [dict(ordered or statement._values or {})]


def selected_columns(insert: Any) -> dict[str, Any]:
    """Return the source of each column of ``from_select()`` by its key, or none for SQL text."""
    names = insert._select_names or ()
    query = insert.select
    if not hasattr(query, "with_only_columns") or len(query.selected_columns) != len(names):
        return {}
    labels = (column.label(None) for column in query.selected_columns)  # A constant has no name.
    rows = query.with_only_columns(*labels, maintain_column_froms=True).subquery()
    return dict(zip(names, rows.c, strict=True))


def without_lambda(statement: Any) -> Any:
    """Return the statement of a ``lambda_stmt()`` with its current values, or else the argument."""
    return getattr(statement, "_resolved", statement)


def expanded_parameters(context: Any) -> dict[str, list[str]]:
    """Return the parameters over which each list of an IN has been spread."""
    return cast("dict[str, list[str]]", context._expanded_parameters)


def conflict_updates(insert: Any) -> list[tuple[list[Any], dict[Any, Any]]]:
    """Return the target columns, if named, and the values of each update of an upsert."""
    clause = insert._post_values_clause
    updates: list[tuple[list[Any], dict[Any, Any]]] = []
    for each in () if clause is None else getattr(clause, "clauses", [clause]):
        if each.__visit_name__ == "on_duplicate_key_update":
            updates.append(([], dict(each.update)))
        elif each.__visit_name__ != "on_conflict_do_nothing":
            target = [*(each.inferred_target_elements or ())]
            updates.append((target, dict(each.update_values_to_set)))
    return updates


def column_names(row: Any) -> tuple[str, ...]:
    """Return the column names of a result row. An unlabelled column of a ``Query`` has None."""
    if (names := getattr(getattr(row, "_parent", None), "_keys", None)) is not None:
        return tuple(names)
    return tuple(row._fields if hasattr(row, "_fields") else row.keys())


def mutable_trackers(mapper: Any) -> list[Any]:
    """Return the listeners that give a loaded row's state its ``Mutable`` values."""
    listeners = mapper.class_manager.dispatch.load
    return [each for each in listeners if each.__module__ == "sqlalchemy.ext.mutable"]


def is_shared_with_a_session(value: Any) -> bool:
    """Return whether a value is a ``Mutable`` that ``merge()`` has given to a session's row."""
    owners = getattr(value, "__dict__", {}).get("_parents", ())
    return any(getattr(owner, "session_id", None) for owner in owners)


def wrap_merge(session_class: Any, wrap: Any) -> None:
    """Wrap the method that copies one row in ``merge()``. Its first argument is that row's state."""
    session_class._merge = wrap(session_class._merge)


def wrap_backrefs(wrap: Any) -> None:
    """Wrap the methods through which a backref changes the other row.

    They take that row's state and dict, a value, and an initiator, which only a backref passes.
    """
    attributes = sys.modules["sqlalchemy.orm.attributes"]
    classes = [getattr(attributes, "_AttributeImpl", None) or attributes.AttributeImpl]
    for cls in classes:
        classes += cls.__subclasses__()
        for name in vars(cls).keys() & {"append", "pop"}:
            setattr(cls, name, wrap(vars(cls)[name]))
