"""Format results as Markdown."""

import math
import statistics
from collections.abc import Iterable, Mapping, Sequence

from benches.rounds import Row

# The assumptions of the sizing plan, which docs/benchmark-details.md states.
LIKES_PER_DAY = 10**9
PEAK_RATE = 3 * LIKES_PER_DAY / 86_400
UTILIZATION = 0.5
OPERATIONS_PER_LIKE = 10
CACHED_LIKES = 10**9

SUMMARY = {  # The rows that open docs/benchmarks.md, with the descriptions that they have there.
    "[Likes](benchmark-details.md#clicks-against-an-orm)": {
        "Popular post, write-behind": "Clicks on one post, saved in batches",
        "Popular post, committed": "Clicks on one post, each committed",
    },
    "[Cache](benchmark-details.md#one-sync-caller)": {
        "2 ms function, 95% hits": "A function of 2 ms, with 95% hits",
        "2 ms function, 80% hits": "A function of 2 ms, with 80% hits",
        "Function, hits": "Hits of a function",
        "Function, misses": "Misses of a function",
        "Invalidation, 1 argument": "Invalidations of a call with one argument",
        "Invalidation, 3 arguments": "Invalidations of a call with three arguments",
    },
    "[Cache](benchmark-details.md#in-process)": {"In-process misses": "In-process misses"},
    "[Cache](benchmark-details.md#write-strategies)": {
        "Write-through": "Write-through with an `UPDATE`",
        "Write-around": "Write-around with an `UPDATE`",
        "Write-behind": "Write-behind with its batches of `UPDATE`",
    },
    "[Locks](benchmark-details.md#locks-jobs-http-and-django)": {
        "Lock, 1 thread": "Acquire and release in one thread",
    },
    "[Jobs](benchmark-details.md#sync-jobs)": {
        "Send a job": "Sending a job",
        "No-op jobs, 10 threads": "No-op native jobs in threads",
        "10 ms jobs, 10 threads": "10 ms jobs in threads",
        "No-op jobs, 2 workers of 10 threads": "No-op jobs in two threaded workers",
        "10 ms jobs, 2 workers of 10 threads": "10 ms jobs in two threaded workers",
        "No-op jobs, 2 processes": "No-op jobs in child processes. Those of dramatiq and huey fetch "
        "their own jobs, as separate fencepost workers do",
        "Django tasks, no-op": "No-op Django tasks",
        "Django tasks, cache read": "Django tasks that read the cache",
        "Django tasks, query": "Django tasks that run a query",
    },
}
HEADLINES = frozenset(work for works in SUMMARY.values() for work in works)


def number(value: float, digits: int = 2) -> str:
    """Round to significant digits, without an exponent."""
    if not value:
        return "0"
    value = float(f"{value:.{digits}g}")
    return f"{value:,.{max(digits - 1 - math.floor(math.log10(abs(value))), 0)}f}"


def render(section: str, rows: Sequence[Row]) -> str:
    """Return the table of a section."""
    special = {"eviction": _eviction, "growth": _growth, "idle": _idle, "sizing": _sizing}
    if section == "busy_key":
        return _busy_key(rows)
    if section == "like_workers":
        return _like_workers(rows)
    if section in ("named_likers", "deleted_users"):
        return _total_cpu(rows)
    if section == "own_queries":
        return _own_queries(rows)
    if section == "reactions":
        return _reactions(rows)
    if section == "small_server":
        return _small_server(rows)
    if section == "sync_memory":
        return _worker_memory(rows)
    if section.startswith("likes"):
        return _likes(rows)
    return special.get(section, _comparison)(rows)


def conditions(results: Mapping[str, Row]) -> str:
    """Describe the hardware, rounds and versions, and name the sections if they differ."""
    groups: dict[str, list[str]] = {}
    for name, result in results.items():
        release = next(item for item in result["versions"] if item.startswith("fencepost "))
        setup = release + " on {machine}; {rounds} rounds of {seconds:g} s".format_map(result)
        if result.get("runs", 1) > 1:
            setup += f"; the median of {result['runs']} runs"
        groups.setdefault(setup, []).append(name)
    lines = []
    for setup, names in sorted(groups.items(), key=lambda group: len(group[1])):
        if len(lines) < len(groups) - 1:
            sections = ", ".join(f"`{name}`" for name in names)
        else:
            sections = "All other sections" if lines else "All sections"
        steal = max(results[name].get("steal", 0) for name in names)
        versions = dict.fromkeys(item for name in names for item in results[name]["versions"])
        others = ", ".join(item for item in versions if not item.startswith("fencepost "))
        lines.append(f"- **{sections}:** {setup}; up to {steal:.0%} steal time. With {others}.")
    return "\n".join(lines)


def summary(results: Mapping[str, Row]) -> str:
    """Return the throughput ratios of the rows in ``SUMMARY`` that have been measured."""
    rows = {row.get("work"): row for result in results.values() for row in result["rows"]}
    lines = []
    for feature, works in SUMMARY.items():
        for work, description in works.items():
            if work in rows:
                ratios = rows[work]["ratios"].items()
                cells = [f"{number(ratio['rate'][1])}x {peer}" for peer, ratio in ratios]
                lines.append([feature, description, ", ".join(cells)])
    return _table(["Feature", "Work", "Throughput against each alternative"], lines, 3)


def _table(header: Sequence[str], rows: Iterable[Sequence[str]], text_columns: int = 1) -> str:
    lines = [f"| {' | '.join(cells)} |" for cells in (header, *rows)]
    lines.insert(1, "|" + "---|" * text_columns + "--:|" * (len(header) - text_columns))
    return "\n".join(lines)


def _idle(rows: Sequence[Row]) -> str:
    columns = {
        "commands": "Redis commands/s",
        "statements": "SQL statements/s",
        "connections": "Redis connections per process",
        "threads": "Background threads per process",
    }
    lines = [[row["work"], *(number(row[key]) for key in columns)] for row in rows]
    return _table(["Site", *columns.values()], lines)


def _comparison(rows: Sequence[Row]) -> str:
    units = {"rate": "/s", "p99_ms": " ms", "client_us": " µs", "server_us": " µs"}
    lines = []
    for row in rows:
        ours = row["fencepost"]
        figures = [number(ours[key]) + unit if key in ours else "" for key, unit in units.items()]
        lines.append([f"**{row['work']}**", *figures])
        for peer, ratios in row["ratios"].items():
            lines.append(
                [f"vs {peer}", *(_ratio(*ratios[key]) if key in ours else "" for key in units)]
            )
    return _table(["Work", "Throughput", "p99", "Client CPU", "Server CPU"], lines)


def _ratio(lower: float, median: float, upper: float) -> str:
    return f"{number(median)}x ±{(upper - lower) / 2 / median:.0%}"


def _busy_key(rows: Sequence[Row]) -> str:
    lines = [
        [
            row["work"],
            *(f"{row[name]:,}" for name in ("calls", "loads", "errors")),
            f"{number(row['p99_ms'])} ms",
        ]
        for row in rows
    ]
    return _table(["Reader", "Calls", "Loads", "Errors", "p99"], lines)


def _eviction(rows: Sequence[Row]) -> str:
    caches = list(rows[0]["hit_ratio"])
    lines = [[row["trace"], *(f"{row['hit_ratio'][name]:.1%}" for name in caches)] for row in rows]
    cpu = [number(statistics.median(row["cpu_us"][name] for row in rows)) for name in caches]
    return _table(["Trace", *caches], [*lines, ["CPU per request, µs", *cpu]])


def _growth(rows: Sequence[Row]) -> str:
    columns = {
        "size": "Size",
        "time_us": "Time, µs",
        "cpu_us": "CPU, µs",
        "client_bytes": "Client bytes",
        "server_bytes": "Server bytes",
    }
    lines = [
        [row["work"], *(" → ".join(number(run[key]) for run in row["runs"]) for key in columns)]
        for row in rows
    ]
    return _table(["Unit", *columns.values()], lines)


def _likes(rows: Sequence[Row]) -> str:
    lines = []
    for row in rows:
        ((peer, ratios),), ours, database = (
            row["ratios"].items(),
            row["fencepost"],
            row["database_us"],
        )
        lines.append(
            [
                row["work"],
                f"{number(ours['rate'])}/s",
                _ratio(*ratios["rate"]),
                f"{number(ours['p99_ms'])} ms",
                f"{number(ours['client_us'])} µs",
                f"{number(ours['server_us'])} µs",
                f"{number(database['fencepost'])} ({number(database[peer])}) µs",
                f"{number(row['server_bytes'] / 1e6)} MB",
            ]
        )
    cpu = ["Client CPU", "Valkey CPU", "Database CPU (without the cache)"]
    return _table(["Work", "Throughput", "vs SQL", "p99", *cpu, "Valkey memory"], lines)


def _like_workers(rows: Sequence[Row]) -> str:
    units = {"median_ms": "ms", "p99_ms": "ms", "database_us": "µs", "total_us": "µs"}
    lines = []
    for row in rows:
        ours = row["fencepost"]
        cells = [
            f"{number(ours[key])} {unit} ({number(row['plain'][key] / ours[key])}x)"
            for key, unit in units.items()
        ]
        lines.append([row["work"], *cells, f"{number(row['server_bytes'] / 1e6)} MB"])
    return _table(["Work", "Median", "p99", "Database CPU", "Total CPU", "Valkey memory"], lines)


def _total_cpu(rows: Sequence[Row]) -> str:
    lines = []
    for row in rows:
        ours, (ratios,) = row["fencepost"], row["ratios"].values()
        time = [f"{number(1e3 / ours['rate'])} ms", _ratio(*ratios["rate"])]
        cpu = [f"{number(ours['client_us'] / 1e3)} ms", _ratio(*ratios["client_us"])]
        lines.append([row["work"], *time, *cpu])
    return _table(["Work", "Time", "vs the ORM", "Total CPU", "vs the ORM"], lines)


def _own_queries(rows: Sequence[Row]) -> str:
    lines = []
    for row in rows:
        most, median, least = (1 / ratio - 1 for ratio in row["ratios"]["plain"]["client_us"])
        added = f"{median:.0%} ({least:.0%} to {most:.0%})"
        lines.append([row["work"], f"{number(row['fencepost']['client_us'])} µs", added])
    return _table(["Work", "Client CPU", "Increase (quartiles)"], lines)


def _reactions(rows: Sequence[Row]) -> str:
    sides = {"columns": "columns", "group_by": "GROUP BY", "orm": "ORM"}

    def cell(row: Row, key: str) -> str:
        ours = row["fencepost"][key]
        if ours < 1:
            return "Under 1 µs"
        ratios = ", ".join(f"{number(row[side][key] / ours)}x" for side in sides)
        return f"{number(ours)} µs ({ratios})"

    columns = {"time_us": "Time per call", "database_us": "Database CPU", "total_us": "Total CPU"}
    lines = [[row["work"], *(cell(row, key) for key in columns)] for row in rows]
    against = ", ".join(sides.values())
    return _table(["Work", *(f"{name} (vs {against})" for name in columns.values())], lines)


def _small_server(rows: Sequence[Row]) -> str:
    lines = [
        [
            row["work"],
            f"{row['front_hits']:.1%}",
            *(f"{row[name]:,.0f}" for name in ("items", "sessions_lost", "jobs_refused")),
            f"{number(row['server_bytes'] / 1e6)} MB",
        ]
        for row in rows
    ]
    columns = ["Front pages without SQL", "Swept items", "Sessions evicted", "Jobs refused"]
    return _table(["Policy", *columns, "Peak memory"], lines)


def _worker_memory(rows: Sequence[Row]) -> str:
    def cell(row: Row, key: str) -> str:
        if key not in row:
            return ""
        mark = " (extrapolated)" if key in row["extrapolated"] else ""
        return f"{number(row[key] / 1e6)} MB{mark}"

    columns = {
        "threads": "10 threads",
        "processes": "2 processes",
        "delayed": "Worker with 100,000 delayed jobs",
        "server": "Those jobs in Valkey",
    }
    lines = [[row["work"], *(cell(row, key) for key in columns)] for row in rows]
    return _table(["Library", *columns.values()], lines)


def _sizing(rows: Sequence[Row]) -> str:
    site = rows[-1]

    def cores(group: str, key: str, unit: str) -> list[str]:
        cost = site[group][key]
        needed = math.ceil(OPERATIONS_PER_LIKE * cost / 1e6 * PEAK_RATE / UTILIZATION)
        return [f"{number(cost)} µs per operation", f"{needed} {unit}"]

    def space(key: str, likes: float, unit: str) -> list[str]:
        return [f"{number(site[key])} bytes per like", f"{number(site[key] * likes / 1e9)} {unit}"]

    lines = [
        ["Application CPU, with flushing", *cores("fencepost", "client_us", "processes")],
        ["Cluster CPU", *cores("fencepost", "server_us", "primaries")],
        ["Cluster memory", *space("redis_bytes", CACHED_LIKES, "GB")],
        ["PostgreSQL CPU", *cores("database_us", "fencepost", "cores")],
        ["PostgreSQL CPU without the cache", *cores("database_us", "asyncpg", "cores")],
        ["PostgreSQL rows and indexes", *space("sql_bytes", LIKES_PER_DAY, "GB per day")],
    ]
    return _table(["Resource", "Cost", "Extrapolated need"], lines)
