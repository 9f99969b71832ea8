"""Run the benchmarks and print their tables. docs/benchmark-details.md describes the methods.

A section that needs PostgreSQL or wrk is skipped if that program is missing. To combine separate
runs, save each with --json, and pass the files to "python -m benches.publish".
"""

import argparse
import re
import signal
import sys
import time
from pathlib import Path

import psutil

from benches import (
    cache,
    campus,
    chains,
    django_cache,
    django_likes,
    environment,
    eviction,
    functions,
    growth,
    idle,
    jobs,
    large_values,
    like_workers,
    likes,
    local,
    lock,
    models,
    own_queries,
    publish,
    reactions,
    site_calls,
    small_server,
    sync_jobs,
    tables,
    write_strategies,
)
from benches.peers import NotInstalled
from benches.rounds import Settings

SECTIONS = {  # The function that measures each section, and the software that it adds.
    "mix": (cache.mix, ["valkey-glide"]),
    "cache": (cache.operations, ["valkey-glide"]),
    "busy_key": (cache.busy_key, []),
    "models": (models.run, ["cashews", "pydantic"]),
    "sync_functions": (functions.run, functions.PEERS),
    "site_calls": (site_calls.run, ["Flask-Caching", "Django", "django-redis"]),
    "in_process": (local.run, local.PEERS),
    "write_strategies": (write_strategies.run, ["PostgreSQL", "psycopg", "SQLAlchemy"]),
    "large_values": (large_values.run, []),
    "django": (django_cache.run, ["Django", "django-redis"]),
    "own_queries": (own_queries.run, ["PostgreSQL", "psycopg", "SQLAlchemy", "Django"]),
    "lock": (lock.run, []),
    "jobs": (jobs.run, jobs.PEERS),
    "sync_jobs": (sync_jobs.throughput, [*sync_jobs.PEERS, "Django", "django-tasks"]),
    "sync_jobs_sql": (sync_jobs.queries, ["Celery", "Django", "PostgreSQL", "psycopg"]),
    "sync_memory": (sync_jobs.memory, sync_jobs.PEERS),
    "chains": (chains.run, chains.PEERS),
    "like_workers": (
        like_workers.run,
        ["PostgreSQL", "asyncpg", "psycopg", "SQLAlchemy", "Django"],
    ),
    "small_server": (small_server.run, ["SQLAlchemy"]),
    "likes_clicks": (likes.clicks, ["PostgreSQL", "psycopg", "SQLAlchemy"]),
    "named_likers": (django_likes.pages, ["PostgreSQL", "MariaDB", "psycopg", "PyMySQL", "Django"]),
    "deleted_users": (django_likes.deletions, ["PostgreSQL", "psycopg", "Django"]),
    "likes_traffic": (likes.traffic, ["PostgreSQL", "asyncpg", "psycopg", "SQLAlchemy", "Django"]),
    "likes": (likes.single_server, ["PostgreSQL", "asyncpg", "psycopg"]),
    "likes_cluster": (likes.on_cluster, ["PostgreSQL", "asyncpg", "psycopg"]),
    "likes_large": (likes.large, ["PostgreSQL", "asyncpg", "psycopg"]),
    "reactions": (reactions.run, ["PostgreSQL", "psycopg", "SQLAlchemy"]),
    "campus": (campus.run, ["Starlette", "uvicorn"]),
    "eviction": (eviction.run, ["theine", "cachebox"]),
    "idle": (idle.run, ["PostgreSQL"]),
    "growth": (growth.run, ["PostgreSQL"]),
}


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser("python -m benches", description=__doc__)
    add = parser.add_argument
    add("--only", metavar="REGEX", default="", help=f"select from {', '.join(SECTIONS)}")
    add("--list", action="store_true", help="print the selected sections and exit")
    add(
        "--headlines",
        action="store_true",
        help="in a section with rows that open docs/benchmarks.md, measure only those",
    )
    add("--rounds", type=int, default=20, help="paired rounds per row (default: 20)")
    add("--quick", dest="rounds", action="store_const", const=3, help="same as --rounds 3")
    add("--seconds", type=float, default=0.2, help="length of a round (default: 0.2)")
    add("--full", dest="seconds", action="store_const", const=2.0, help="same as --seconds 2")
    add("--runs", type=int, help="report the median of RUNS runs (default: 1, or 3 with --publish)")
    add(
        "--traces",
        type=Path,
        metavar="FOLDER",
        help="replay its *.u32le and *.u32le.xz files, which hold one little-endian 32-bit key per "
        "request, as `fencepost record` writes them",
    )
    add("--json", type=Path, metavar="FILE", help="also write the results to this file")
    add(
        "--publish",
        action="store_true",
        help="replace the sections that run in docs/benchmarks.md and docs/benchmark-details.md; "
        "the others keep their figures, hardware and versions",
    )
    options = parser.parse_args()
    try:
        options.sections = [name for name in SECTIONS if re.search(options.only, name)]
    except re.error as error:
        parser.error(f"--only is not a regular expression: {error}")
    if not options.sections:
        parser.error(f"--only matches none of {', '.join(SECTIONS)}")
    if options.rounds < 2 or not options.seconds >= 0.05:
        parser.error("--rounds must be at least 2, and --seconds at least 0.05")
    if options.runs is None:
        options.runs = 3 if options.publish else 1
    if options.runs < 1:
        parser.error("--runs must be at least 1")
    if options.traces and not any(options.traces.glob("*.u32le*")):
        parser.error(f"{options.traces} has no *.u32le or *.u32le.xz files")
    if options.publish and options.headlines:
        parser.error("--publish replaces whole sections, so it cannot be used with --headlines")
    if options.publish:
        try:
            publish.require_markers(options.sections)  # Fail now instead of after a long run.
        except publish.MissingMarker as error:
            parser.error(str(error))
    return options


def main() -> int:
    options = _options()
    if options.list:
        print(*options.sections, sep="\n")
        return 0
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # Stop the servers, as on Ctrl-C.
    only_rows = tables.HEADLINES if options.headlines else None
    settings = Settings(options.rounds, options.seconds, options.traces, only_rows)
    results = {}
    runs = []
    for name in options.sections * options.runs:
        print(name, file=sys.stderr)
        (measure, software), started = SECTIONS[name], time.monotonic()
        busy, stolen = psutil.cpu_percent(0.5) > 25, environment.stolen_seconds()
        try:
            rows = list(measure(settings))
        except NotInstalled as error:
            print(f"  skipped: {error}", file=sys.stderr)
            continue
        elapsed = time.monotonic() - started
        steal = (environment.stolen_seconds() - stolen) / elapsed
        result = {
            "machine": environment.machine() + (", busy with other work" if busy else ""),
            "versions": environment.versions(software),
            "rounds": settings.rounds,
            "seconds": settings.seconds,
            "steal": steal,
            "rows": rows,
        }
        runs.append({name: result})
        results = publish.median_of(runs)
        print(f"  took {elapsed:.0f} s, with {steal:.0%} steal time", file=sys.stderr)
        print(f"\n{tables.render(name, results[name]['rows'])}\n", flush=True)
        if options.json:
            publish.save(options.json, results)
        if options.publish:
            publish.update(results)
    print(tables.conditions(results))
    return 0 if results else 1


if __name__ == "__main__":
    sys.exit(main())
