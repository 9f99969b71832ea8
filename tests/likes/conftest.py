"""A like cache a test: on the shared server, with a database of its own."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

# their asserts say what they saw
from support.worlds.likes import Lab, LabMaker, add_item, lab_maker, open_database

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from sqlalchemy import Engine


@pytest.fixture
def engine(tmp_path: Path) -> Iterator[Engine]:
    """A database with one item."""
    engine = open_database(tmp_path / "likes.db")
    add_item(engine, 1)
    yield engine
    engine.dispose()


@pytest.fixture
def make_lab(server_url: str, namespace: str, tmp_path: Path) -> Iterator[LabMaker]:
    """Makes labs with options, scripts or a store of their own."""
    with lab_maker(server_url, namespace, tmp_path) as make:
        yield make


@pytest.fixture
def lab(make_lab: LabMaker) -> Lab:
    """One shard, opened, all as it comes."""
    return make_lab()
