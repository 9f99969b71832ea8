"""Commands accept the URLs that each driver accepts."""

import sys

import pytest
from click.testing import CliRunner
from sqlalchemy import make_url

from fencepost import Refused, Unavailable
from fencepost.cli.db import db
from fencepost.doctor.database import check_database
from fencepost.sql.urls import sync_engine, with_engine


def rewritten(url, scheme, **query):
    url = make_url(url)
    if scheme.endswith("pg8000") and "host" in url.query:
        port = url.query.get("port", url.port or 5432)
        url = url.set(query={"unix_sock": f"{url.query['host']}/.s.PGSQL.{port}"})
    return url.set(drivername=scheme).update_query_dict(query).render_as_string(False)


@pytest.mark.parametrize(
    ("database", "scheme", "query"),
    [
        ("postgres", "postgresql+asyncpg", {"ssl": "prefer", "prepared_statement_cache_size": "0"}),
        ("postgres", "postgresql+asyncpg", {"sslmode": "prefer"}),
        ("postgres", "postgresql+psycopg_async", {"sslmode": "prefer"}),
        ("postgres", "postgresql+psycopg2", {"connect_timeout": "30"}),
        ("postgres", "postgresql+pg8000", {"application_name": "shop"}),
        ("postgres", "postgres", {}),
        ("mariadb", "mysql+aiomysql", {"charset": "utf8mb4"}),
        ("mariadb", "mariadb", {}),
        ("sqlite", "sqlite+aiosqlite", {"timeout": "30"}),
    ],
)
def test_commands_accept_the_url(request, database, scheme, query):
    url = rewritten(request.getfixturevalue(f"{database}_url"), scheme, **query)
    result = CliRunner().invoke(db, ["upgrade", "--schema", "outbox", "--database", url])
    assert result.exit_code == 0, result.output
    passed = {finding.check for finding in check_database(url) if finding.level == "ok"}
    assert passed == {"schema", "role"}
    engine = sync_engine(url, 30)
    with engine.connect() as connection:
        assert connection.exec_driver_sql("SELECT count(*) FROM fencepost_outbox").scalar() == 0
    engine.dispose()


def test_another_driver_is_used_only_if_the_named_one_is_missing(postgres_url, monkeypatch):
    url = rewritten(postgres_url, "postgresql+asyncpg", ssl="prefer")
    assert with_engine(url, lambda engine: engine.driver) == "asyncpg"
    monkeypatch.setitem(sys.modules, "asyncpg", None)
    assert with_engine(url, lambda engine: engine.driver) == "psycopg"


def test_bad_option_and_unreachable_database_are_reported(mariadb_url, tmp_path):
    with pytest.raises(Refused, match="chraset"):
        with_engine(rewritten(mariadb_url, "mysql+aiomysql", chraset="utf8"), print)
    with pytest.raises(Unavailable, match="cannot connect"):
        with_engine(f"postgresql+asyncpg:///db?host={tmp_path}", print)
