"""A process that holds a lock and runs commands from stdin.

    python -m support.programs.lock_holder URL NAMESPACE NAME TTL

It first prints ``held FENCE``. ``act`` checks the lease and writes. ``blind`` does a fenced write
without the check. ``fork`` makes a child leave the block, and ``end`` leaves it.
"""

from __future__ import annotations

import os
import sys

from fencepost import Client, FenceRefused, LeaseLost


def emit(*fields: object) -> None:
    print(*fields, flush=True)


def main(url: str, namespace: str, name: str, ttl: str) -> None:
    client = Client.from_url(url, namespace=namespace)
    try:
        with client.lock(name, ttl=float(ttl)) as lease:
            emit("held", lease.fence)
            for line in sys.stdin:
                match line.strip():
                    case "act":
                        try:
                            lease.check()
                            client.command("RPUSH", f"{namespace}:acts", lease.fence)
                        except LeaseLost:
                            emit("lost")
                        else:
                            emit("done")
                    case "blind":
                        try:
                            client.fenced_set(f"{namespace}:doc", str(lease.fence), lease)
                        except FenceRefused as error:
                            emit("refused", error.fence)
                        else:
                            emit("done")
                    case "fork":
                        if os.fork() == 0:
                            break
                        os.wait()
                        emit("parent", int(lease.lost))
                    case "end":
                        break
    except LeaseLost as error:
        emit("exit lost", "fork" if "fork" in str(error) else "here")
    else:
        emit("exit well")
    client.close()


if __name__ == "__main__":
    main(*sys.argv[1:])
