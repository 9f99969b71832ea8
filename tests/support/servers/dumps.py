"""Copies a database's tables and rows into an empty database of the same kind."""

import contextlib
import sqlite3
import subprocess

import pymysql
from sqlalchemy import make_url

from support.servers.postgres import find_postgres


def dump(database_url):
    """Return what ``restore`` needs to build the database again."""
    url = make_url(database_url)
    if url.get_backend_name() == "postgresql":
        command = [find_postgres() / "pg_dump", "--inserts", "--no-owner", _libpq_url(url)]
        lines = subprocess.check_output(command, text=True).splitlines()
        return "\n".join(line for line in lines if not line.startswith("\\"))  # psql's commands
    with _connect(url) as connection:
        if url.get_backend_name() == "sqlite":
            return connection.serialize()
        return list(_mysql_statements(connection))


def restore(database_url, dumped):
    url = make_url(database_url)
    if url.get_backend_name() == "sqlite":
        with open(url.database, "wb") as file:
            file.write(dumped)
        return
    with _connect(url) as connection, connection.cursor() as cursor:
        for statement in [dumped] if isinstance(dumped, str) else dumped:
            cursor.execute(statement)
        connection.commit()


def _libpq_url(url):
    return url.set(drivername="postgresql").render_as_string(hide_password=False)


def _connect(url):
    match url.get_backend_name():
        case "sqlite":
            return contextlib.closing(sqlite3.connect(url.database))
        case "postgresql":
            import psycopg

            return psycopg.connect(_libpq_url(url))
    return pymysql.connect(**url.translate_connect_args(username="user"), **url.query)


def _mysql_statements(connection):
    yield "SET foreign_key_checks = 0"
    with connection.cursor() as cursor:
        cursor.execute("SHOW TABLES")
        for (table,) in cursor.fetchall():
            cursor.execute(f"SHOW CREATE TABLE `{table}`")
            yield cursor.fetchone()[1]
            cursor.execute(f"SELECT * FROM `{table}`")
            for row in cursor.fetchall():
                yield f"INSERT INTO `{table}` VALUES {connection.escape(row)}"
