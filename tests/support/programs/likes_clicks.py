"""Likes and unlikes at random, and prints each user's last acknowledged state as JSON.

Usage: ``python -m support.programs.likes_clicks URL NAMESPACE DATABASE PREFIX COUNT ITEM...``. No
other process uses the same users.
"""

from __future__ import annotations

import json
import random
import sys

from sqlalchemy import create_engine

from fencepost import Client
from fencepost.likes import SqlLikes
from support.programs.likes_worker import NAME, OPTIONS
from support.worlds.likes import TABLES


def main(
    url: str, namespace: str, database: str, user_prefix: str, count: int, items: list[int]
) -> None:
    rng = random.Random(user_prefix)
    engine = create_engine(database)
    truth: dict[str, bool] = {}
    with Client.from_url(url, namespace=namespace, timeout=20.0) as client:
        likes = client.likes(NAME, store=SqlLikes(engine, **TABLES), options=OPTIONS)
        for _ in range(count):
            item, user, liked = (
                rng.choice(items),
                f"{user_prefix}{rng.randrange(5)}",
                rng.random() < 0.6,
            )
            result = likes.set(item, user, liked=liked)
            assert result.liked is liked
            assert result.changed is (truth.get(f"{item} {user}", False) is not liked)
            truth[f"{item} {user}"] = liked
    engine.dispose()
    print(json.dumps(truth))


if __name__ == "__main__":
    url, namespace, database, user_prefix, count, *items = sys.argv[1:]
    main(url, namespace, database, user_prefix, int(count), [int(item) for item in items])
