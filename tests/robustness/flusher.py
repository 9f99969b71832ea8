"""A flusher process that runs until SIGTERM.

Usage: ``python -m robustness.flusher DATA URL NAMESPACE DATABASE [broken-ack]``. An empty DATABASE
selects SQLite. With ``broken-ack``, an acknowledgement also deletes newer journal entries.
"""

from __future__ import annotations

import asyncio
import logging
import signal
import sys
from pathlib import Path

from fencepost.campus.connections import open_client, open_likes, open_store
from fencepost.campus.domain.tables import open_engine
from fencepost.campus.settings import Settings
from fencepost.likes.loading import sweeper, walk
from support.worlds.likes import without

# Collecting the tests imports this, so a change of the script cannot leave the mutant behind.
BROKEN_ACK = without("ack", "stored[n] == entries[first + n][2]", "true")


def break_ack(likes):
    for shard in likes._shards:
        object.__setattr__(shard, "scripts", BROKEN_ACK)


async def main(data: str, url: str, namespace: str, database: str, broken_ack: str = "") -> None:
    settings = Settings(data=Path(data), url=url, namespace=namespace, database=database or None)
    engine = open_engine(settings)
    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    async with open_client(settings) as client:
        if not broken_ack:
            sweeper.POLL_INTERVAL = 0.2
        likes = open_likes(client, open_store(engine))
        if broken_ack:
            break_ack(likes)
        else:  # Sweep without end, so that every fault meets loads in progress.
            walk.PERIOD = 0
            walk._FRESH = 2
        async with likes.flusher(drain=0.0):
            print("flushing", flush=True)
            await stop.wait()
    engine.dispose()


if __name__ == "__main__":
    logging.basicConfig(level=logging.WARNING)
    asyncio.run(main(*sys.argv[1:]))
