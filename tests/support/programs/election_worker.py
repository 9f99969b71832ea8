"""A candidate process that writes for as long as it leads.

    python -m support.programs.election_worker URL NAMESPACE IDENTITY TTL async|threads|daemon

On SIGTERM it calls ``stop()``. In ``daemon`` mode it exits instead, as a gunicorn worker does. It
prints ``ready``, ``leads FENCE``, ``draining``, ``ended``, ``stopped``, ``lost`` and ``over``. Each
iteration checks the term, pushes its token to ``acts`` and writes ``doc`` with fencing.
"""

from __future__ import annotations

import asyncio
import signal
import sys
import threading

from fencepost import AsyncClient, Client, FenceRefused
from fencepost.election import AsyncTerm, Term


def emit(*fields: object) -> None:
    print(*fields, flush=True)


def options(ttl: str) -> dict[str, float]:
    seconds = float(ttl)
    return {"ttl": seconds, "renew_deadline": seconds / 2, "retry": seconds / 10, "drain": 60.0}


async def on_a_loop(url: str, namespace: str, identity: str, ttl: str) -> None:
    async with AsyncClient.from_url(url, namespace=namespace) as client:
        election = client.election("x", identity=identity, **options(ttl))
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, election.stop)

        async def work(term: AsyncTerm) -> None:
            emit("leads", term.fence)
            try:
                while await term.sleep(0.001):
                    term.check()
                    await client.command("RPUSH", f"{namespace}:acts", term.fence)
                    await client.fenced_set(f"{namespace}:doc", str(term.fence), term)
                emit("draining")
            except FenceRefused:
                emit("refused")
                raise
            finally:
                emit("ended")

        emit("ready")
        await election.run(work, stopped=lambda term: emit("lost" if term.lost else "stopped"))
        emit("over")


def in_a_thread(url: str, namespace: str, identity: str, ttl: str) -> None:
    with Client.from_url(url, namespace=namespace) as client:
        election = client.election("x", identity=identity, **options(ttl))
        if threading.current_thread() is threading.main_thread():
            signal.signal(signal.SIGTERM, lambda *_: election.stop())

        def work(term: Term) -> None:
            emit("leads", term.fence)
            try:
                while term.sleep(0.001):
                    term.check()
                    client.command("RPUSH", f"{namespace}:acts", term.fence)
                    client.fenced_set(f"{namespace}:doc", str(term.fence), term)
                emit("draining")
            except FenceRefused:
                emit("refused")
                raise
            finally:
                emit("ended")

        emit("ready")
        election.run(work, stopped=lambda term: emit("lost" if term.lost else "stopped"))
        emit("over")


def in_a_daemon(*args: str) -> None:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    threading.Thread(target=in_a_thread, args=args, daemon=True).start()
    signal.pause()


if __name__ == "__main__":
    match sys.argv.pop():
        case "async":
            asyncio.run(on_a_loop(*sys.argv[1:]))
        case "daemon":
            in_a_daemon(*sys.argv[1:])
        case _:
            in_a_thread(*sys.argv[1:])
