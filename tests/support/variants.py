"""Leaves all but one database, server, API and defaults variant of a test to ``make test-all``."""

import zlib
from collections import defaultdict

import pytest

from fencepost import AsyncClient, Client
from support.loops import ASYNCIO, UVLOOP

VARIANTS = (
    *("sqlite", "sqlite-async", "postgres", "postgres-async", "mariadb", "mariadb-async"),
    *("valkey", "redis", "redis-6.2"),
    *("sync", "async", "threads", "mixed", Client, AsyncClient, ASYNCIO, UVLOOP),
)


def _is_variant(value):
    return isinstance(value, str | tuple | type) and value in VARIANTS


def keep_one_variant(items):
    """Mark as ``extended`` the cases that differ from a kept one only in their variants.

    The choice follows the test's name, so each variant still runs in its share of the tests.
    """
    groups = defaultdict(list)
    for item in items:
        if hasattr(item, "callspec") and not item.get_closest_marker("extended"):
            params = item.callspec.params.items()
            others = [(k, repr(v)) for k, v in params if k != "defaults" and not _is_variant(v)]
            groups[item.nodeid.partition("[")[0], *others].append(item)
    for cases in groups.values():
        del cases[zlib.crc32(cases[0].nodeid.encode()) % len(cases)]
        for item in cases:
            item.add_marker(pytest.mark.extended)
