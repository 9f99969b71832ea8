"""The keys of once() with a PostgreSQL schema per tenant."""

import contextlib
from datetime import UTC, datetime, timedelta

import pytest
import sqlalchemy as sa

from fencepost import Refused
from fencepost.sql import dialects, guards, tenants
from fencepost.sql.guards import Once, done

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


def old_once(under, schema):
    """Claim the key as 2.0.0 does."""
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


def test_key_of_the_last_release_counts_for_all_tenants(under):
    assert old_once(under, "acme")
    assert not charge(under, "acme")
    assert not charge(under, "Glo bex")


def test_last_release_sees_a_claim_until_that_is_forgotten(under):
    now = datetime.now(UTC)
    assert charge(under, "acme")
    assert not old_once(under, "acme")
    with under("public") as connection:
        connection.execute(sa.update(done).values(at=now - timedelta(days=9)))
    assert charge(under, "Glo bex")
    with under("public") as connection:
        guards.forget_done(connection, now - timedelta(days=1))
    assert not old_once(under, "Glo bex")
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
