"""A process that holds permits or a read/write lock and runs commands from stdin.

    python -m support.programs.share_holder URL NAMESPACE KIND PERMITS TTL

``take`` acquires a lease and prints ``held FENCE``. ``acts`` prints the number of valid leases.
``churn N`` acquires and releases N times, and prints the most concurrent holders that it saw.
"""

from __future__ import annotations

import sys
from typing import Any

from fencepost import Client, LeaseLost


def emit(*fields: object) -> None:
    print(*fields, flush=True)


def main(url: str, namespace: str, kind: str, permits: str, ttl: str) -> None:
    client = Client.from_url(url, namespace=namespace)
    if kind == "semaphore":
        lock: Any = client.semaphore("x", permits=int(permits), ttl=float(ttl), wait=60)
    else:
        lock = getattr(client.rwlock("x", ttl=float(ttl), wait=60), kind)()
    held = []
    emit("ready")
    for line in sys.stdin:
        command, _, number = line.strip().partition(" ")
        match command:
            case "take":
                held.append(lock.acquire())
                emit("held", held[-1].fence)
            case "acts":
                valid = 0
                for lease in held:
                    try:
                        lease.check()
                        valid += 1
                    except LeaseLost:
                        pass
                emit("valid", valid)
            case "churn":
                peak, counter = 0, f"{namespace}:holders"
                for _ in range(int(number)):
                    with lock:
                        peak = max(peak, client.command("INCR", counter))
                        client.command("DECR", counter)
                emit("peak", peak)


if __name__ == "__main__":
    main(*sys.argv[1:])
