"""Drains a reaction cache, and waits for a line before, during or after its first transaction.

Usage: reactions_flusher SERVER_URL NAMESPACE DATABASE_URL TABLE before|during|after
"""

import sys

import sqlalchemy as sa

from fencepost import Client
from fencepost.likes import SqlLikes
from support.worlds.reactions import STORES


def main(url, namespace, database, table, moment):
    stops = {moment}

    def reach(point):
        if point in stops:
            stops.clear()
            print(point, flush=True)
            sys.stdin.readline()

    class Stopping(SqlLikes):
        def commit(self, *args, **kwargs):
            reach("before")
            done = super().commit(*args, **kwargs)
            reach("after")
            return done

    store = Stopping(
        sa.create_engine(database), **STORES[table], on_flush=lambda *_: reach("during")
    )
    with Client.from_url(url, namespace=namespace, timeout=60) as client:
        print(client.reactions(table, store=store, shards=1).drain(600), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
