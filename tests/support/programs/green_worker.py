"""A cache under gevent, patched before fencepost is imported, or after.

python -m support.programs.green_worker URL NAMESPACE first|late
"""

from __future__ import annotations

import sys

from gevent import monkey

url, namespace, when = sys.argv[1:]
if when == "first":
    monkey.patch_all()

import gevent  # noqa: E402

from fencepost import Client, Refused  # noqa: E402

client = Client.from_url(url, namespace=namespace)
cache = client.cache("c", stale=600)
loads = 0


def load() -> int:
    global loads
    loads += 1
    gevent.sleep(0)  # Let other greenlets join the load.
    return 42


def read() -> list[int | None]:
    readers = [gevent.spawn(cache.get, "k", load) for _ in range(100)]
    return [reader.get() for reader in gevent.joinall(readers, raise_error=True)]


if when == "late":
    monkey.patch_all()
    try:
        cache.get("k", load)
    except Refused as error:
        print(error)
else:
    assert read() == [42] * 100
    assert loads == 1, loads
    cache.invalidate("k", hard=False)
    while loads < 2:  # A patched thread, which is a greenlet, refreshes the stale entry.
        assert read() == [42] * 100
    client.close()
    print("read")
