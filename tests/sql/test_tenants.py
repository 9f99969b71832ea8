"""The keys of once() with a PostgreSQL schema per tenant."""

import contextlib
import subprocess
import sys
from datetime import UTC, datetime, timedelta

import pytest
import sqlalchemy as sa

from fencepost import Refused
from fencepost.sql import dialects, guards, tenants
from fencepost.sql.guards import Once, done
from support.releases import PREVIOUS_RELEASE, release_env

pytestmark = pytest.mark.parametrize("database_url", ["postgres"], indirect=True)


@pytest.fixture
def under(engine):
    guards.create_tables(engine)
    with engine.begin() as connection:
        for schema in ("acme", '"Glo bex"', "empty", "scratch"):
            connection.exec_driver_sql(f"CREATE SCHEMA {schema}")
        for table in ("acme.orders", '"Glo bex".orders', "scratch.notes"):
            connection.exec_driver_sql(f"CREATE TABLE {table} (id int)")

    @contextlib.contextmanager
    def block(schema):
        with engine.begin() as connection:
            connection.exec_driver_sql(f'SET LOCAL search_path = "{schema}", public')
            yield connection

    return block


def charge(under, schema, key="charge:42"):
    with under(schema) as connection:
        if claim := guards.once(connection, key):
            guards.keep_result(connection, key, schema)
        return claim


def plain_once(under, schema):
    """Store only the plain key, as releases before 2.1 did."""
    with under(schema) as connection:
        return dialects.insert_if_absent(connection, done, {"key": "charge:42"})


@pytest.mark.parametrize("key", ["charge:42", "k" * 255], ids=["short", "long"])
def test_each_tenant_has_its_own_keys_and_results(under, key):
    for schema in ("acme", "Glo bex"):
        assert charge(under, schema, key)
    for schema in ("acme", "Glo bex"):
        assert charge(under, schema, key) == Once(False, schema)


def test_key_suppresses_another_tenant_without_the_schema(under, monkeypatch):
    monkeypatch.setattr(tenants, "_FIRST_WITH_TABLES", sa.null())
    assert charge(under, "acme")
    assert not charge(under, "Glo bex")


def test_one_schema_keeps_its_plain_keys_under_any_path(under):
    assert charge(under, "empty")
    assert charge(under, "public") == Once(False, "empty")
    with under("public") as connection:
        assert connection.scalars(sa.select(done.c.key)).all() == ["charge:42"]


def test_role_with_tables_of_its_own_is_no_tenant(under):
    assert charge(under, "scratch")
    assert charge(under, "public") == Once(False, "scratch")


def test_stored_plain_key_counts_for_all_tenants(under):
    assert plain_once(under, "acme")
    assert not charge(under, "acme")
    assert not charge(under, "Glo bex")


def test_plain_key_stays_until_its_last_claim_is_forgotten(under):
    now = datetime.now(UTC)
    assert charge(under, "acme")
    assert not plain_once(under, "acme")
    with under("public") as connection:
        connection.execute(sa.update(done).values(at=now - timedelta(days=9)))
    assert charge(under, "Glo bex")
    with under("public") as connection:
        guards.forget_done(connection, now - timedelta(days=1))
    assert not plain_once(under, "Glo bex")
    assert not charge(under, "Glo bex")
    assert charge(under, "acme")


def test_refusals_are_short_and_name_an_unclaimed_key(under):
    assert charge(under, "acme")
    with under("Glo bex") as connection:
        with pytest.raises(Refused, match="not claimed"):
            guards.keep_result(connection, "charge:42", "")
        for call in (guards.once, lambda where, key: guards.keep_result(where, key, "")):
            with pytest.raises(Refused) as refusal:
                call(connection, "k" * 100_000)
            assert len(str(refusal.value)) < 300


def run(engine, sql):
    with engine.begin() as connection:
        connection.exec_driver_sql(sql)


@pytest.mark.parametrize("renamed", ["acme", '"Glo bex"'])
def test_renamed_tenant_keeps_its_keys(under, engine, renamed):
    assert charge(under, "acme")
    assert charge(under, "Glo bex")
    run(engine, f"ALTER SCHEMA {renamed} RENAME TO shop")
    assert charge(under, "shop") == Once(False, renamed.strip('"'))


def test_keys_follow_tables_into_the_shared_schema(under, engine):
    assert charge(under, "scratch")
    run(engine, "ALTER TABLE scratch.notes SET SCHEMA public; DROP SCHEMA scratch")
    assert charge(under, "public") == Once(False, "scratch")


def test_key_of_a_missing_schema_is_refused_until_that_is_declared_deleted(under, engine):
    assert charge(under, "acme")
    run(engine, "DROP SCHEMA acme CASCADE")
    with pytest.raises(Refused, match="with the key 'fencepost:deleted:acme'"):
        charge(under, "Glo bex")
    assert charge(under, "public", "fencepost:deleted:acme")
    assert charge(under, "Glo bex")


def test_schema_that_replaces_another_gets_its_keys_with_its_name(under, engine):
    assert charge(under, "acme")
    run(engine, "ALTER TABLE acme.orders SET SCHEMA empty; DROP SCHEMA acme")
    with pytest.raises(Refused, match="give it that name again"):
        charge(under, "empty")
    run(engine, "ALTER SCHEMA empty RENAME TO acme")
    assert charge(under, "acme") == Once(False, "acme")


def test_migration_tables_make_no_tenants(under, engine):
    for schema in ("acme", "scratch"):
        run(engine, f"CREATE TABLE {schema}.alembic_version (version text)")
    assert charge(under, "acme")
    assert not charge(under, "scratch")


def test_schema_that_shares_only_some_tables_is_refused(under, engine):
    run(engine, "CREATE TABLE scratch.orders (id int)")
    assert charge(under, "acme")
    with pytest.raises(Refused, match="unclear"):
        charge(under, "scratch")
    assert not charge(under, 'scratch", "public", "acme')
    run(engine, "CREATE TABLE acme.notes (id int)")
    assert charge(under, "scratch")


def test_key_of_the_shared_schema_counts_for_all_later_tenants(under):
    assert charge(under, "acme")
    assert not charge(under, "public")
    assert not charge(under, "Glo bex")


def test_translated_schema_is_a_tenant(under, engine):
    for schema, is_first in [("acme", True), ("Glo bex", True), ("Glo bex", False)]:
        with engine.execution_options(
            schema_translate_map={"tenant": schema}
        ).begin() as connection:
            assert guards.once(connection, "charge:42").first == is_first


def test_tenants_do_not_wait_for_each_other(under, engine):
    run(engine, "CREATE TABLE empty.orders (id int)")
    assert charge(under, "acme")
    with under("Glo bex") as first, under("empty") as second:
        second.exec_driver_sql("SET LOCAL lock_timeout = '1s'")
        assert guards.once(first, "charge:42")
        assert guards.once(second, "charge:42")


def test_plain_key_that_is_newer_than_all_claims_counts(under, engine):
    assert charge(under, "Glo bex")
    run(engine, "DELETE FROM fencepost_done WHERE key = 'charge:42'")
    assert plain_once(under, "acme")
    assert not charge(under, "acme")


def test_process_of_the_last_release_shares_the_keys(under, engine):
    code = """
import sys, sqlalchemy as sa
from fencepost.sql.guards import once
with sa.create_engine(sys.argv[1]).begin() as connection:
    connection.exec_driver_sql("SET LOCAL search_path = acme, public")
    claim = once(connection, "charge:42")
    assert (claim.first, claim.result) == (False, "acme")
    assert once(connection, "old")
"""
    assert charge(under, "acme")
    assert charge(under, "Glo bex")
    command = [sys.executable, "-c", code, engine.url.render_as_string(hide_password=False)]
    subprocess.run(command, env=release_env(PREVIOUS_RELEASE), check=True)
    assert not charge(under, "acme", "old")
    assert charge(under, "Glo bex", "old")
