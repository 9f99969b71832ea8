"""Pending likes are protected from a process that is configured with the wrong database."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Any

import pytest

from fencepost import Client
from fencepost.errors import ConfigMismatch
from fencepost.journal import protocol
from fencepost.likes import LikeOptions, SqlLikes
from support.worlds.likes import NEVER, TABLES, Lab, add_item, open_database, rows_of

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from sqlalchemy import Engine

    from fencepost.likes import Likes

OPTIONS = LikeOptions(shards=4, flush_delay=NEVER)


@pytest.fixture
def engines(tmp_path: Path) -> Iterator[tuple[Engine, Engine]]:
    """The right database, which has an item, and an empty one."""
    right, wrong = (open_database(tmp_path / f"{name}.db") for name in ("right", "wrong"))
    add_item(right, 1)
    yield right, wrong
    right.dispose()
    wrong.dispose()


def likes_in(client: Client, engine: Engine) -> Likes:
    return client.likes("likes", store=SqlLikes(engine, **TABLES), options=OPTIONS)


def test_wrong_database_is_rejected_while_changes_are_pending(
    client: Client, engines: tuple[Engine, Engine], caplog: pytest.LogCaptureFixture
) -> None:
    right, wrong = (likes_in(client, engine) for engine in engines)
    right.like(1, "ann")
    with pytest.raises(ConfigMismatch, match="another database"):
        wrong.check()
    with pytest.raises(ConfigMismatch, match="another database"):
        wrong.drain()
    with caplog.at_level(logging.WARNING, "fencepost.likes"), wrong.flusher():
        pass
    assert "another database" in caplog.text
    assert right.drain() == 0
    assert rows_of(engines[0], 1) == {"ann"}


def test_control_wrong_database_loses_pending_changes(
    client: Client, engines: tuple[Engine, Engine], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def skip_check(*_: Any) -> None: ...

    monkeypatch.setattr(protocol, "_check_same_source", skip_check)
    monkeypatch.setattr("fencepost.sql.leases.SqlLeases", lambda *_: None)
    right, wrong = (likes_in(client, engine) for engine in engines)
    right.like(1, "ann")
    assert wrong.drain() == 0
    assert right.drain() == 0
    assert rows_of(engines[0], 1) == set()


def test_new_database_is_accepted_when_nothing_is_pending(
    client: Client, engines: tuple[Engine, Engine]
) -> None:
    old, new = (likes_in(client, engine) for engine in engines)
    old.like(1, "ann")
    old.drain()
    add_item(engines[1], 1)
    new.check()
    assert new.status(1, "ann").count == 0


def test_concurrent_first_opening_is_not_mistaken_for_a_wrong_database(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The caller read epoch 0, and then another process opened the shard and added a like."""
    lab.like(lab.item(), "u1")
    epochs = iter((0, 1))
    monkeypatch.setattr(lab.store, "epoch", lambda shard_id: next(epochs))
    assert lab.do(lab.opener()) is None, "the caller must retry"


def test_one_database_keeps_two_namespaces_apart(
    client: Client, server_url: str, namespace: str, engines: tuple[Engine, Engine]
) -> None:
    """With shared item versions, one namespace's flush would make the other's look outdated."""
    database, _ = engines
    with Client.from_url(server_url, namespace=f"{namespace}-2") as second:
        first, other = likes_in(client, database), likes_in(second, database)
        first.like(1, "ann")
        other.like(1, "bob")
        assert (other.drain(), first.drain()) == (0, 0)
        assert rows_of(database, 1) == {"ann", "bob"}
