"""Dependency injectors can resolve the annotations that name SQLAlchemy's async engine and session."""

import typing

import pytest
from sqlalchemy.ext.asyncio import AsyncEngine

from fencepost.jobs import outbox
from fencepost.likes import AsyncSqlLikes, SqlLikes
from fencepost.sql import gate, guards


@pytest.mark.parametrize(
    "subject",
    [
        *(SqlLikes, AsyncSqlLikes, AsyncSqlLikes.__init__, gate.AsyncSqlGate.__init__),
        *(outbox.AsyncRelay.__init__, outbox.create_tables_async, outbox.once),
        *(guards.create_tables_async, guards.once, guards.forget_done),
    ],
    ids=lambda subject: subject.__qualname__,
)
def test_annotations_resolve(subject):
    assert typing.get_type_hints(subject)


def test_store_names_the_engine_class():
    assert AsyncEngine in typing.get_args(typing.get_type_hints(SqlLikes)["engine"])
