"""The reaction cache beside plain SQL with count columns, plain SQL with GROUP BY, and an ORM."""

import sys
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import ExitStack
from dataclasses import asdict, replace
from functools import partial

from sqlalchemy import make_url

from benches import plans
from benches.clients.reactions import KINDS, POSTS, Work, tallies
from benches.database import postgres_cpu
from benches.peers import NotInstalled
from benches.rounds import Contestant, Row, Settings, client_process, server_cpu
from support.servers.postgres import PostgresProcess, has_postgres
from support.servers.valkey import ServerProcess

_ALL_POSTS = 100_000  # Those after POSTS have 1 to 5 reactions and get no traffic.
_SIDES = {  # The client of each side, and its own arguments.
    "fencepost": ("fencepost", {}),
    "columns": ("plain", {"has_columns": True}),
    "group_by": ("plain", {"has_columns": False}),
    "orm": ("sqlalchemy_orm", {}),
}
_CALLS = {"page": "page", "behind": "click", "committed": "committed click"}


def run(settings: Settings) -> Iterator[Row]:
    """Measure pages and clicks, for votes and for emoji."""
    if not has_postgres():
        raise NotInstalled("PostgreSQL is not installed")
    with (
        PostgresProcess(
            autovacuum="off", jit="off", shared_buffers="512MB", **plans.SETTINGS
        ) as database,
        ServerProcess(port=0, aof="everysec") as server,
    ):
        for site in KINDS:
            work = Work(server.url, database.url(), site, "page")
            for side in _SIDES:
                _create(database, work, f"{site}_{side}")
            for call, label in _CALLS.items():
                title = f"{site.capitalize()}, {label}"
                print(f"  {title}", file=sys.stderr)
                yield {"work": title, **_measure(database, replace(work, call=call), settings)}
            for side in ("fencepost", "columns", "orm"):
                _verify(database, work, f"{site}_{side}")


def _counted(work: Work, schema: str) -> str:
    return f"SELECT post_id id, {tallies(work)} FROM {schema}.reactions GROUP BY 1"


def _create(database: PostgresProcess, work: Work, schema: str) -> None:
    key = "(post_id, user_id, kind)" if work.multiple else "(post_id, user_id) INCLUDE (kind)"
    reactions = f"CASE WHEN post_id <= {len(POSTS)} THEN 2000 / post_id ELSE 1 + post_id % 5 END"
    user = f"CASE WHEN post_id <= {len(POSTS)} THEN n ELSE 1 + (post_id * 7919 + n) % 50021 END"
    database.execute(
        f"""
        CREATE SCHEMA {schema};
        CREATE TABLE {schema}.reactions AS
            SELECT post_id, user_id::bigint, (ARRAY{work.kinds})[1 + user_id % {len(work.kinds)}] kind
            FROM generate_series(1, {_ALL_POSTS}) post_id, generate_series(1, {reactions}) n,
                LATERAL (SELECT {user} user_id) users;
        CREATE TABLE {schema}.posts AS {_counted(work, schema)};
        ALTER TABLE {schema}.posts ADD PRIMARY KEY (id);
        ALTER TABLE {schema}.reactions ADD PRIMARY KEY {key}, ALTER kind SET NOT NULL,
            ADD FOREIGN KEY (post_id) REFERENCES {schema}.posts;
        CREATE INDEX ON {schema}.reactions (user_id, post_id, kind)
        """
    )
    database.execute(f"VACUUM (FREEZE, ANALYZE) {schema}.posts, {schema}.reactions")


def _verify(database: PostgresProcess, work: Work, schema: str) -> None:
    if database.execute(f"TABLE {schema}.posts EXCEPT {_counted(work, schema)}"):
        raise RuntimeError(f"the counts in {schema} differ from their rows")


def _measure(database: PostgresProcess, work: Work, settings: Settings) -> Row:
    """Let the sides take turns. Rounds are added up, because PostgreSQL's CPU time has coarse ticks."""
    totals = {side: Counter() for side in _SIDES}
    with ExitStack() as stack:
        clients: dict[str, Contestant] = {}
        for side, (library, own) in _SIDES.items():
            url = make_url(work.database).update_query_dict(
                {"options": f"-csearch_path={work.site}_{side}"}
            )
            arguments = asdict(work) | own | {"database": url.render_as_string(hide_password=False)}
            clients[side] = stack.enter_context(
                client_process("reactions", library, None, arguments)
            )
            clients[side](settings.seconds)
        for number in range(max(2, settings.rounds // 2)):
            for side in reversed(clients) if number % 2 else clients:
                database_before = postgres_cpu(database)
                valkey_before = server_cpu(work.url)
                result = clients[side](settings.seconds)
                totals[side].update(
                    calls=result.calls,
                    seconds=result.seconds,
                    client=result.client_cpu,
                    valkey=server_cpu(work.url) - valkey_before if side == "fencepost" else 0,
                    database=postgres_cpu(database) - database_before,
                )
        for side in ("columns", "group_by", "orm"):
            plans.check_plans(database, partial(clients[side], settings.seconds))
    return {side: _per_call(total) for side, total in totals.items()}


def _per_call(total: Mapping[str, float]) -> Row:
    scale = 1e6 / total["calls"]
    return {
        "time_us": total["seconds"] * scale,
        "database_us": total["database"] * scale,
        "total_us": (total["client"] + total["valkey"] + total["database"]) * scale,
    }
