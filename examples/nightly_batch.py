"""Run a nightly batch once, although its first leader is paused just before it writes.

    python examples/nightly_batch.py [redis://localhost:6379] [--without-gate]

Without a URL, the example uses an embedded server. While the first leader is paused, a second one
is elected and pays the interest. The first then resumes, but its UPDATE has an old fencing token
and matches no row. With --without-gate, the interest is paid twice.
"""

import os
import signal
import subprocess
import sys
import tempfile
from multiprocessing.connection import wait
from pathlib import Path

from sqlalchemy import (
    BigInteger,
    Column,
    Engine,
    Integer,
    MetaData,
    String,
    Table,
    create_engine,
    insert,
    select,
    update,
)

from fencepost import Client
from fencepost.election import Term
from fencepost.server import start
from fencepost.sql.guards import fence_guard, fence_values

NIGHT = "2026-03-29"
metadata = MetaData()
accounts = Table(
    "accounts", metadata, Column("id", Integer, primary_key=True), Column("cents", Integer)
)
batches = Table(
    "batches",
    metadata,
    Column("name", String(40), primary_key=True),
    Column("night", String(10), nullable=False),
    Column("fence", BigInteger),  # The fencing token of the last leader that ran the batch.
)


def pay_interest(engine: Engine, term: Term, fencing: bool) -> str:
    """Pay the interest in one transaction that starts with the fencing check."""
    this_batch = batches.c.name == "interest"
    with engine.begin() as connection:
        done = connection.execute(select(batches.c.night).where(this_batch)).scalar_one() == NIGHT
    term.check(at_least=0.1)
    print(f"leads, read the batch (paid: {done}), and is about to write", flush=True)
    sys.stdin.readline()  # The parent process pauses the first leader here.
    with engine.begin() as connection:
        passed = connection.execute(
            update(batches)
            .where(this_batch, fence_guard(batches.c.fence, term) if fencing else True)
            .values({batches.c.night: NIGHT, **fence_values(batches.c.fence, term)})
        )
        if passed.rowcount == 0:
            return "was rejected because a newer leader has written"
        if done:
            return "found the interest already paid"
        connection.execute(update(accounts).values(cents=accounts.c.cents + 5))
    return "has paid"


def service(url: str, database: str, identity: str, fencing: bool) -> None:
    """Run one of the two competing services."""
    engine = create_engine(f"sqlite:///{database}")
    with Client.from_url(url, namespace="example") as client:
        election = client.election("nightly", ttl=3, renew_deadline=2, retry=0.5, identity=identity)

        def batch(term: Term) -> None:
            print(pay_interest(engine, term, fencing), flush=True)
            election.stop()

        election.run(batch)
    engine.dispose()


class Service:
    """A child process that runs ``service()``."""

    def __init__(self, *args: str) -> None:
        self.process = subprocess.Popen(
            [sys.executable, __file__, *args],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    def read_line(self) -> str:
        assert self.process.stdout is not None
        return self.process.stdout.readline().strip()

    def proceed(self) -> None:
        assert self.process.stdin is not None
        self.process.stdin.write("\n")
        self.process.stdin.flush()


def main(url: str, *flags: str) -> None:
    with tempfile.TemporaryDirectory() as home:
        database = str(Path(home) / "bank.sqlite3")
        engine = create_engine(f"sqlite:///{database}")
        metadata.create_all(engine)
        with engine.begin() as connection:
            connection.execute(insert(accounts), [{"id": n, "cents": 100} for n in range(3)])
            connection.execute(insert(batches).values(name="interest", night=""))
        services = [Service("service", url, database, name, *flags) for name in ("berlin", "paris")]
        # The first service to print a line is the leader.
        outputs = {child.process.stdout: child for child in services}
        first = outputs[wait(outputs)[0]]
        [second] = [child for child in services if child is not first]
        print(f"first : {first.read_line()}")
        os.kill(first.process.pid, signal.SIGSTOP)
        print("first : is paused for longer than its lease lasts")
        print(f"second: {second.read_line()}")
        second.proceed()
        print(f"second: {second.read_line()}")
        os.kill(first.process.pid, signal.SIGCONT)
        first.proceed()
        print(f"first : {first.read_line()}")
        for child in (first, second):
            child.process.communicate("\n")
        with engine.begin() as connection:
            print("cents on each account:", *connection.scalars(select(accounts.c.cents)))
        engine.dispose()


if __name__ == "__main__":
    fencing = "--without-gate" not in sys.argv
    args = [arg for arg in sys.argv[1:] if arg != "--without-gate"]
    if args[:1] == ["service"]:
        service(args[1], args[2], args[3], fencing)
    else:
        flags = [] if fencing else ["--without-gate"]
        if args:
            main(args[0], *flags)
        else:
            with tempfile.TemporaryDirectory() as folder, start(folder) as server:
                main(server.url, *flags)
