"""The ways in which a process can reach its database."""

import uuid
from typing import NamedTuple

import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine


class Driver(NamedTuple):
    """``in_threads`` means that an async client uses a sync engine."""

    database: str
    module: str
    is_async: bool = False
    in_threads: bool = False


DRIVERS = {
    "sqlite": Driver("sqlite", "pysqlite"),
    "sqlite-threads": Driver("sqlite", "pysqlite", in_threads=True),
    "aiosqlite": Driver("sqlite", "aiosqlite", is_async=True),
    "psycopg": Driver("postgres", "psycopg"),
    "psycopg-threads": Driver("postgres", "psycopg", in_threads=True),
    "psycopg2": Driver("postgres", "psycopg2"),
    "pg8000": Driver("postgres", "pg8000"),
    "psycopg_async": Driver("postgres", "psycopg_async", is_async=True),
    "asyncpg": Driver("postgres", "asyncpg", is_async=True),
    "mariadb": Driver("mariadb", "pymysql"),
    "mariadb-threads": Driver("mariadb", "pymysql", in_threads=True),
    "mysql": Driver("mysql", "pymysql"),
    "mysql-threads": Driver("mysql", "pymysql", in_threads=True),
}
EVERY_DATABASE = ("sqlite", "psycopg", "mariadb")
_UNPREPARED = {"prepare_threshold": None}
BEHIND_POOLER = {
    "psycopg": _UNPREPARED,
    "psycopg2": {},
    "pg8000": {},
    "psycopg_async": _UNPREPARED,
    "asyncpg": {
        "statement_cache_size": 0,
        "prepared_statement_cache_size": 0,
        "prepared_statement_name_func": lambda: uuid.uuid4().hex,
    },
}
"""The connection arguments that each PostgreSQL driver needs for a transaction pool."""


def create_engine(driver, url, connect_args):
    url = url.set(drivername=f"{url.get_backend_name()}+{driver.module}")
    if driver.database == "sqlite":
        connect_args = {"timeout": 60, **connect_args}
    create = create_async_engine if driver.is_async else sa.create_engine
    return create(url, connect_args=connect_args)
