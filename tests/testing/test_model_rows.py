"""The transaction model, in the explorer and compared with PostgreSQL."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any

import pytest

from fencepost.testing import Rows, Scenario, ScratchServer, SimPort, explore, reexecute
from fencepost.testing.models.rows import (
    READ_COMMITTED,
    REPEATABLE_READ,
    NotSerializable,
    RowLocked,
)
from support.servers.postgres import PostgresProcess

if TYPE_CHECKING:
    import psycopg

BOTH = (READ_COMMITTED, REPEATABLE_READ)


def adding(locked: bool, isolation: str) -> Scenario:
    """Two transactions read a number and write it back incremented."""
    rows = Rows({"n": 0})

    async def adds(io: SimPort) -> bool:
        await io.call(rows.begin, io.name, isolation)
        try:
            if locked:
                seen = await rows.lock(io, io.name, "n")
            else:
                seen = await io.call(rows.read, io.name, "n")
                await rows.lock(io, io.name, "n")
            await io.call(rows.write, io.name, "n", seen + 1)
        except NotSerializable:
            await io.call(rows.rollback, io.name)
            return False
        await io.call(rows.commit, io.name)
        return True

    def final(view: Any) -> str | None:
        done = sum(view.results.values())
        return None if rows.values["n"] == done else f"{done} added, n is {rows.values['n']}"

    return Scenario(actors={"a": adds, "b": adds}, cells=[rows], final=final)


@pytest.mark.parametrize("search", [explore, reexecute])
@pytest.mark.parametrize(
    ("locked", "isolation", "right"),
    [
        (False, READ_COMMITTED, False),
        (True, READ_COMMITTED, True),
        (False, REPEATABLE_READ, True),
        (True, REPEATABLE_READ, True),
    ],
)
def test_a_lost_update(
    search: Callable[..., Any], locked: bool, isolation: str, right: bool, scratch: ScratchServer
) -> None:
    report = search(adding(locked, isolation), server=scratch)
    assert (report.finding is None) == right
    assert report.finding is None or report.finding.message == "2 added, n is 1"


def test_opposite_lock_order_deadlocks(scratch: ScratchServer) -> None:
    rows = Rows({"x": 0, "y": 0})

    def locking(*order: str) -> Any:
        async def work(io: SimPort) -> None:
            await io.call(rows.begin, io.name)
            for key in order:
                await rows.lock(io, io.name, key)
            await io.call(rows.commit, io.name)

        return work

    crossed = Scenario(actors={"a": locking("x", "y"), "b": locking("y", "x")}, cells=[rows])
    finding = explore(crossed, server=scratch).finding
    assert finding is not None
    assert finding.message == "deadlock: a at wait, b at wait"
    in_order = Scenario(actors={"a": locking("x", "y"), "b": locking("x", "y")}, cells=[rows])
    assert explore(in_order, server=scratch).check().complete


# Comparison with PostgreSQL

Step = tuple[str, ...]
PROGRAMS: dict[str, tuple[Sequence[Step], Sequence[Step]]] = {
    "read, then write": (
        [("read", "x"), ("write", "x", "1"), ("commit",)],
        [("read", "x"), ("write", "x", "2"), ("read", "x"), ("commit",)],
    ),
    "take, then roll back": (
        [("take", "x"), ("write", "x", "1"), ("rollback",)],
        [("read", "y"), ("take", "x"), ("write", "y", "2"), ("commit",)],
    ),
    "two rows, crossed": (
        [("write", "x", "1"), ("take", "y"), ("commit",)],
        [("write", "y", "2"), ("read", "x"), ("take", "x"), ("commit",)],
    ),
}


class PostgresRows:
    """The ``Rows`` interface on PostgreSQL. A savepoint isolates each failing statement."""

    def __init__(self, connections: dict[str, psycopg.Connection[Any]]) -> None:
        self._connections = connections

    def begin(self, name: str, isolation: str) -> None:
        self._connections[name].execute(f"BEGIN ISOLATION LEVEL {isolation}")

    def read(self, name: str, key: str) -> Any:
        return self._query(name, "SELECT v FROM rows WHERE k = %s", key)

    def take(self, name: str, key: str) -> Any:
        return self._query(name, "SELECT v FROM rows WHERE k = %s FOR UPDATE NOWAIT", key)

    def write(self, name: str, key: str, value: str) -> None:
        self.take(name, key)
        self._query(name, "UPDATE rows SET v = %s WHERE k = %s RETURNING v", value, key)

    def commit(self, name: str) -> None:
        self._connections[name].execute("COMMIT")

    def rollback(self, name: str) -> None:
        self._connections[name].execute("ROLLBACK")

    def _query(self, name: str, statement: str, *arguments: str) -> Any:
        import psycopg

        connection = self._connections[name]
        connection.execute("SAVEPOINT s")
        try:
            found = connection.execute(statement, arguments).fetchone()
        except psycopg.errors.LockNotAvailable as error:
            connection.execute("ROLLBACK TO s")
            raise RowLocked(str(error)) from None
        except psycopg.errors.SerializationFailure as error:
            connection.execute("ROLLBACK TO s")
            raise NotSerializable(str(error)) from None
        connection.execute("RELEASE s")
        assert found is not None
        return found[0]


@pytest.fixture(scope="module")
def connections(postgres: PostgresProcess) -> Iterator[dict[str, Any]]:
    import psycopg

    url = postgres.create_database()
    dsn = url.replace("+psycopg", "")
    with psycopg.connect(dsn, autocommit=True) as a, psycopg.connect(dsn, autocommit=True) as b:
        a.execute("CREATE TABLE rows (k text PRIMARY KEY, v text NOT NULL)")
        yield {"a": a, "b": b}
    postgres.drop_database(url)


def run_programs(
    world: Any, isolations: Sequence[str], order: Sequence[str], case: str
) -> list[Any]:
    """Run two programs in the given order and return the result of each statement."""
    left = dict(zip("ab", map(iter, PROGRAMS[case]), strict=True))
    for name, isolation in zip("ab", isolations, strict=True):
        world.begin(name, isolation)
    answers: list[Any] = []
    for name in order:
        verb, *arguments = next(left[name])
        try:
            answers.append(getattr(world, verb)(name, *arguments))
        except (RowLocked, NotSerializable) as error:
            answers.append(type(error).__name__)
    return answers


def orders(case: str) -> list[tuple[str, ...]]:
    names = "".join(name * len(program) for name, program in zip("ab", PROGRAMS[case], strict=True))
    return sorted(set(itertools.permutations(names)))


def on_postgres(
    connections: dict[str, Any], isolations: Sequence[str], order: Sequence[str], case: str
) -> tuple[list[Any], dict[str, str]]:
    """Return the statement results and final rows from PostgreSQL."""
    connections["a"].execute("DELETE FROM rows")
    connections["a"].execute("INSERT INTO rows VALUES ('x', '0'), ('y', '0')")
    answers = run_programs(PostgresRows(connections), isolations, order, case)
    return answers, dict(connections["a"].execute("SELECT k, v FROM rows").fetchall())


@pytest.mark.parametrize("case", PROGRAMS)
@pytest.mark.parametrize("isolations", list(itertools.product(BOTH, BOTH)), ids="+".join)
def test_postgres_answers_the_same_in_every_order(
    case: str, isolations: Sequence[str], connections: dict[str, Any]
) -> None:
    seen = set()
    for order in orders(case):
        model = Rows({"x": "0", "y": "0"})
        answers = run_programs(model, isolations, order, case)
        assert on_postgres(connections, isolations, order, case) == (answers, model.values), order
        seen.add(tuple(answers))
    assert len(seen) > 3  # The order affects the results.
    assert any("RowLocked" in answers for answers in seen)


class NoLocks(Rows):
    def is_free(self, name: str, key: str) -> bool:
        return True


class NoSnapshots(Rows):
    def _start_statement(self, name: str) -> Any:
        return dict(self.state.open)[name]


@pytest.mark.parametrize("mutant", [NoLocks, NoSnapshots])
def test_control_broken_model_differs_from_postgres(
    mutant: type[Rows], connections: dict[str, Any]
) -> None:
    case, isolations = "read, then write", (REPEATABLE_READ, REPEATABLE_READ)
    assert any(
        run_programs(mutant({"x": "0", "y": "0"}), isolations, order, case)
        != on_postgres(connections, isolations, order, case)[0]
        for order in orders(case)
    )
