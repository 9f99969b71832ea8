import json
import os

import pytest
import sqlalchemy as sa

from fencepost.likes import SqlLikes
from support.process import TESTS, bytecode
from support.worlds.likes import TABLES, add_item, metadata


@pytest.fixture
def engine(postgres_url):
    engine = sa.create_engine(postgres_url)
    metadata.create_all(engine)
    SqlLikes(engine, **TABLES).create_tables()
    add_item(engine, 1)
    yield engine
    engine.dispose()


@pytest.fixture
def site_env(server_url, namespace, postgres_url, engine):
    """The environment of ``support.programs.preloaded_site``."""
    return {
        **os.environ,
        **bytecode(),
        "PYTHONPATH": os.pathsep.join([str(TESTS), os.environ.get("PYTHONPATH", "")]),
        "SITE": json.dumps([server_url, namespace, postgres_url]),
    }
