"""SQLAlchemy engines for Django's databases. Relays and likes run their own transactions on them."""

from __future__ import annotations

import contextlib
from typing import Any, Final

from django.core.exceptions import ImproperlyConfigured
from django.db import DEFAULT_DB_ALIAS, connections
from django.db.backends.base.creation import TEST_DATABASE_PREFIX
from sqlalchemy import URL, Engine, NullPool, QueuePool, create_engine

_DRIVERS: Final = {
    "sqlite3.dbapi2": "sqlite+pysqlite",
    "psycopg": "postgresql+psycopg",
    "psycopg2": "postgresql+psycopg2",
    "MySQLdb": "mysql+mysqldb",
    "pymysql": "mysql+pymysql",
}
# These parameters install Django's type conversions, which would conflict with SQLAlchemy's.
_CONVERTERS: Final = ("context", "conv", "cursor_factory", "detect_types")
_engines: Final[dict[object, Engine]] = {}


def get_engine(using: str = DEFAULT_DB_ALIAS) -> Engine:
    """Return the process's engine for an alias in ``DATABASES``.

    The engine has its own connections, so it does not take part in ``transaction.atomic()``.
    """
    wrapper = connections[using]
    identity = (using, wrapper.settings_dict["NAME"])  # Django's test runner changes the name.
    return _engines.get(identity) or _engines.setdefault(identity, _create_engine(wrapper.copy()))


def _create_engine(wrapper: Any) -> Engine:
    driver = _DRIVERS.get(wrapper.Database.__name__) if hasattr(wrapper, "Database") else None
    if driver is None:
        raise ImproperlyConfigured(
            f"database {wrapper.alias!r} must be SQLite, PostgreSQL, MySQL or MariaDB"
        )
    config = wrapper.settings_dict
    name = str(config["NAME"])
    # An idle connection would prevent the test runner from dropping its database.
    is_test = name.startswith(TEST_DATABASE_PREFIX) or name == config["TEST"]["NAME"]
    # The creator connects without this address. Journals use it to tell databases apart.
    given = {"host": config["HOST"], "port": config["PORT"], **config["OPTIONS"]}
    host, port = given.get("unix_socket") or given["host"], str(given["port"])
    address: Any = {
        "host": str(host) if host else None,
        "port": int(port) if port.isdigit() else None,
    }
    return create_engine(
        URL.create(driver, database=name, **({} if wrapper.vendor == "sqlite" else address)),
        creator=lambda: _connect(wrapper),
        poolclass=NullPool if is_test else QueuePool,
    )


def _connect(wrapper: Any) -> Any:
    params = wrapper.get_connection_params()
    connection = wrapper.Database.connect(
        **{name: value for name, value in params.items() if name not in _CONVERTERS}
    )
    with contextlib.closing(connection.cursor()) as cursor:
        if wrapper.vendor == "sqlite":
            for statement in ("PRAGMA foreign_keys = ON", *wrapper.init_commands):
                cursor.execute(statement)
        elif role := wrapper.settings_dict["OPTIONS"].get("assume_role"):
            cursor.execute("SELECT set_config('role', %s, false)", [role])
    connection.commit()
    return connection
