"""A process that holds permits or a read/write lock and runs commands from stdin.

    python -m support.programs.share_holder URL NAMESPACE KIND PERMITS TTL

``take`` acquires a lease and prints ``held FENCE``. ``acts`` prints the number of valid leases.
``churn N`` acquires and releases N times, and prints the most concurrent holders that it saw.
"""

from __future__ import annotations

import sys
from typing import Any

from fencepost import Client, LeaseLost


def emit(*words: object) -> None:
    print(*words, flush=True)


def main(url: str, namespace: str, kind: str, permits: str, ttl: str) -> None:
    client = Client.from_url(url, namespace=namespace)
    if kind == "semaphore":
        lock: Any = client.semaphore("x", permits=int(permits), ttl=float(ttl), wait=60)
    else:
        lock = getattr(client.rwlock("x", ttl=float(ttl), wait=60), kind)()
    held = []
    emit("ready")
    for line in sys.stdin:
        word, _, number = line.strip().partition(" ")
        match word:
            case "take":
                held.append(lock.acquire())
                emit("held", held[-1].fence)
            case "acts":
                stand = 0
                for lease in held:
                    try:
                        lease.check()
                        stand += 1
                    except LeaseLost:
                        pass
                emit("stand", stand)
            case "churn":
                most, counter = 0, f"{namespace}:inside"
                for _ in range(int(number)):
                    with lock:
                        most = max(most, client.command("INCR", counter))
                        client.command("DECR", counter)
                emit("most", most)


if __name__ == "__main__":
    main(*sys.argv[1:])
