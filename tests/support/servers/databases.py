"""Helpers for tests that run on several SQL databases."""

DATABASES = ("sqlite", "postgres", "mariadb")


def async_url(url):
    """Return the same database's URL with an async driver. psycopg is both sync and async."""
    return url.replace("sqlite://", "sqlite+aiosqlite://").replace("+pymysql", "+aiomysql")
