"""Pause a lock holder between its lease check and its write, until the lease has expired.

    python examples/paused_holder.py [redis://localhost:6379]

Without a URL, the example uses an embedded server. When the first holder resumes, its plain SET
overwrites the second holder's value. Its ``fenced_set`` is rejected.
"""

import os
import signal
import subprocess
import sys
import tempfile

from fencepost import Client, FenceRefused, LeaseLost
from fencepost.server import start


def paused(url: str) -> None:
    """The process that will be paused."""
    with Client.from_url(url, namespace="example") as client:
        try:
            with client.lock("document", ttl=1) as lease:
                lease.check()
                print("first : checked its lease and is now paused", flush=True)
                sys.stdin.readline()
                for name, write in (
                    ("plain", lambda: client.command("SET", "example:plain", "first")),
                    ("fenced", lambda: client.fenced_set("example:fenced", "first", lease)),
                ):
                    try:
                        write()
                        print(f"first : resumed and wrote the {name} document", flush=True)
                    except FenceRefused as error:
                        print(f"first : resumed and was rejected: {error}", flush=True)
        except LeaseLost as error:
            print(f"first : {error}", flush=True)


def main(url: str) -> None:
    child = subprocess.Popen(
        [sys.executable, __file__, url, "paused"],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    assert child.stdin is not None
    assert child.stdout is not None
    print(child.stdout.readline(), end="")
    os.kill(child.pid, signal.SIGSTOP)
    with Client.from_url(url, namespace="example") as client:
        with client.lock("document", wait=30) as lease:
            client.command("SET", "example:plain", "second")
            client.fenced_set("example:fenced", "second", lease)
            print("second: acquired the expired lock and wrote both documents")
            os.kill(child.pid, signal.SIGCONT)
            print(child.communicate("go on\n")[0], end="")
        for name in ("plain", "fenced"):
            value = client.command("GET", f"example:{name}").decode()
            print(f"the {name} document was written by the {value} holder")
        client.command("DEL", "example:plain", "example:fenced", "{example:fenced}:fence")


if __name__ == "__main__":
    if sys.argv[2:] == ["paused"]:
        paused(sys.argv[1])
    elif len(sys.argv) > 1:
        main(sys.argv[1])
    else:
        with tempfile.TemporaryDirectory() as folder, start(folder) as server:
            main(server.url)
