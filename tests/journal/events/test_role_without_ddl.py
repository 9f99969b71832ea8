"""The role cannot run DDL, and the tables are those of the last release."""

import json
import sys

import pytest
import sqlalchemy as sa
from click.testing import CliRunner

from fencepost.cli.db import db
from fencepost.integrations import alembic
from journal.events.kinds import every_kind
from journal.events.processes import BANNED
from support import preloaded
from support.releases import PREVIOUS_RELEASE, release_env
from support.servers.databases import run_script

PRINT_DDL = """
import json, sys
import sqlalchemy as sa
from fencepost.jobs import outbox
from fencepost.likes.sql import schema as likes
from fencepost.likes.sql.schema import reactions
from fencepost.sql import fence, gate, guards, migrations

engine = sa.create_engine(sys.argv[1])
usual = [module.SCHEMA for module in (fence, gate, guards, likes, outbox)]
choices = {"usual": usual, "reactions": [*usual, reactions.SCHEMA]}
print(json.dumps({name: migrations.upgrade_sql(engine, *each) for name, each in choices.items()}))
"""


@pytest.fixture(scope="module")
def scripts():
    """The last release's DDL for each database, so that its code runs only once."""
    return {}


@pytest.fixture
def last_releases_tables(site, scripts):
    """A site has the tables of reactions only if it uses them."""
    database = site.driver.database
    if database not in scripts:
        command = [sys.executable, "-c", PRINT_DDL, str(site.url)]
        output = preloaded.SQL.check_output(command, env=release_env(PREVIOUS_RELEASE))
        scripts[database] = json.loads(output)
    choice = "reactions" if site.kind.process.needs_reaction_tables else "usual"
    run_script(site.owner, scripts[database][choice])


@pytest.fixture
def role_url(site, last_releases_tables):
    """The URL of a role that may only read and change rows."""
    role = site.namespace
    with site.owner.begin() as connection:
        run = connection.exec_driver_sql
        run(f"CREATE USER {role}")
        if site.driver.database == "postgres":
            run("REVOKE CREATE ON SCHEMA public FROM PUBLIC")
            run(f"GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO {role}")
            run(f"GRANT USAGE ON ALL SEQUENCES IN SCHEMA public TO {role}")
        else:
            run(f"GRANT SELECT, INSERT, UPDATE, DELETE ON * TO {role}")
    return site.url.set(username=role)


@pytest.mark.rotate("kind", keep=["write-behind-mariadb"])
@every_kind("psycopg", "mariadb")
def test_deploy_and_traffic_need_no_ddl(site, role_url, caplog):
    engine = sa.create_engine(role_url, poolclass=sa.NullPool)
    with pytest.raises(sa.exc.DBAPIError, match="denied"), engine.begin() as connection:
        connection.exec_driver_sql("CREATE TABLE control (n INT)")
    with engine.begin() as connection:
        alembic.create_tables(connection)
    result = CliRunner().invoke(db, ["upgrade", "--database", str(role_url)])
    assert result.exit_code == 0, result.output

    process = site.deploy(role_url)
    assert "unable to save" not in caplog.text
    process.commit(1, 6)
    process.click(1, 6, undo=True)
    process.click(1, 7)
    process.click(1, BANNED)
    site.assert_settles(process, {(1, 7)})
    assert process.rejected() == [(1, BANNED)]
