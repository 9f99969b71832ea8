"""Reads and writes of one large value: a report's rows, or a file's bytes."""

import asyncio
import pickle
import random
import secrets
from collections.abc import AsyncIterator, Callable
from datetime import date, timedelta
from decimal import Decimal
from functools import partial

from benches.clients import RunRound, in_threads

TTL = 600
ROWS = 17_500  # Their pickle has about 1 MB.


def _rows() -> list[dict]:
    return [
        {
            "id": number,
            "name": f"Product {number}",
            "price": Decimal(number) / 100,
            "sold_on": date(2026, 1, 1) + timedelta(days=number % 365),
        }
        for number in range(ROWS)
    ]


VALUES = {"rows": _rows, "bytes": lambda: random.Random(0).randbytes(20_000_000)}


def _rounds(
    read: Callable[[], object], write: Callable[[object], object], value: str, workload: str
) -> RunRound:
    stored = VALUES[value]()
    write(stored)
    assert read() == stored
    return in_threads(read if workload == "hits" else partial(write, stored), 1)


async def fencepost(url: str, value: str, codec: str, workload: str) -> AsyncIterator[RunRound]:
    from fencepost import Client
    from fencepost.cache import Codec

    codecs = {
        "plain": Codec(),
        "exact": Codec(),
        "pickle": Codec(format="pickle", secret=secrets.token_hex()),
    }
    with Client.from_url(url) as client:
        cache = client.cache("reports", ttl=TTL, codec=codecs[codec])
        read = partial(cache.get, "sales", lambda: None)
        yield await asyncio.to_thread(_rounds, read, partial(cache.set, "sales"), value, workload)


async def redis_py(url: str, value: str, codec: str, workload: str) -> AsyncIterator[RunRound]:
    from redis import Redis

    # Bytes need no serializer.
    dumps, loads = (pickle.dumps, pickle.loads) if value == "rows" else (bytes, bytes)
    with Redis.from_url(url) as client:
        yield _rounds(
            lambda: loads(client.get("sales")),
            lambda stored: client.set("sales", dumps(stored), ex=TTL),
            value,
            workload,
        )
