"""``fencepost doctor``: check a deployment without changing it."""

from contextlib import ExitStack
from pathlib import Path

import click

from fencepost._core.port import run_sync
from fencepost.cli import server
from fencepost.cli.db import database_option, default_database, reported_errors
from fencepost.cli.output import echo, echo_json, show_progress
from fencepost.cli.params import DURATION, data_option, is_typed
from fencepost.doctor.deployment import accepts_jobs, check_servers, connect, is_reachable
from fencepost.doctor.eviction import assess, collect
from fencepost.doctor.findings import (
    FEATURES,
    Finding,
    Level,
    format_findings,
    make_report,
    with_options,
)
from fencepost.errors import FencepostError, Refused
from fencepost.server import installation, start
from fencepost.server.directory import server_folder
from fencepost.wire.cluster.slots import Slots

_COLOURS = {"danger": "red", "warning": "yellow", "ok": "green", "note": None}


@click.group(invoke_without_command=True)
@server.url_option
@server.namespace_option
@server.json_option
@database_option
@data_option
@click.option(
    "--feature",
    "features",
    type=click.Choice(FEATURES),
    multiple=True,
    help="Report only what affects this feature. May be repeated.",
)
@click.option(
    "--table",
    "tables",
    metavar="NAME",
    multiple=True,
    help="A table of yours that likes or write-behind write to. May be repeated. The default is "
    "to examine the role's access to every table.",
)
@click.option("--strict", is_flag=True, help="Also exit with status 1 on warnings.")
@click.option(
    "--max-late",
    type=DURATION,
    help="Warn about work that has been stuck for longer, such as 5m, and wait as long "
    "for a locked table. Failing jobs and a late queue that moves stay notes.",
)
@click.pass_context
def doctor(
    context: click.Context,
    url: str | None,
    namespace: str,
    as_json: bool,
    database: str | None,
    data: Path,
    features: tuple[str, ...],
    tables: tuple[str, ...],
    strict: bool,
    max_late: float | None,
) -> None:
    """Check a deployment's server and database without changing their data.

    The checks cover version, eviction, memory, persistence, replication, Sentinel failover,
    permissions, clock offset, schema versions, unfinished upgrades of likes and the database role.
    Likes, reactions and write-behind values that are not being saved get a warning with the cause.
    Notes give the estimated sizes of the keys and tables.
    Pass the URLs that the application uses. Without --url, the server of the data folder is checked.

    Read the report from the bottom, because it ends with the stuck work and the dangers. Stuck jobs,
    schedules, outbox rows and locks are notes, because a worker may have been stopped on purpose.
    So is a locked table, at which the database's checks stop after 5 s. A monitor can pass
    --strict --max-late 5m.

    --strict has two false alarms: a full server that holds only a cache, and a --max-late below the
    duration of a normal job.

    The checks cannot see a failing cache loader, or an election without a leader. The address of a
    Unix socket omits the database number, so sites that share a socket and an outbox table need
    different namespaces.

    The exit status is 1 if any finding is a danger, 2 for a usage error, and 0 otherwise.
    """
    if context.invoked_subcommand is not None:
        if any(map(is_typed, context.params)):
            raise click.UsageError(f"put the options after `{context.invoked_subcommand}`")
        return
    _, namespace = server.resolve(url, data, namespace)
    url = None if url == installation.EMBEDDED else url
    with reported_errors(), ExitStack() as stack:
        findings = _check(stack, url, namespace, database, data, tables, max_late)
    findings = with_options(findings, _server_options(context))
    report = make_report(findings, namespace, features=features, strict=strict, max_late=max_late)
    if as_json:
        echo_json(report)
    else:
        click.echo("\n".join(report.lines(_colour)))
    context.exit(int(not report.ok))


def _server_options(context: click.Context) -> list[str]:
    """Return the options that chose the server. A URL can hold a password, so it is a placeholder."""
    options = []
    for name in ("url", "data", "namespace"):
        if is_typed(name):
            options += [f"--{name}", "URL" if name == "url" else str(context.params[name])]
    return options


def _check(
    stack: ExitStack,
    url: str | None,
    namespace: str,
    database: str | None,
    data: Path,
    tables: tuple[str, ...],
    max_late: float | None,
) -> list[Finding]:
    findings = check_servers(url, namespace) if url else []
    try:
        database = database or default_database(data)
        if not url and (url := installation.server_url(data)):
            findings += check_servers(url, namespace)
        elif not url and (folder := server_folder(data)):
            url = stack.enter_context(start(folder)).url
            findings += check_servers(url, namespace, embedded=True)
    except FencepostError as error:
        fix = "Resolve this error, or check --data."
        findings.append(Finding("danger", "data folder", str(error), fix))
    if not findings:
        if not database:
            raise click.UsageError(
                f"nothing to check in {str(data)!r}; pass --url, --database or --data"
            )
        findings.append(Finding("note", "connection", "No server was checked.", "Pass --url."))
    if not database:
        findings.append(Finding("note", "schema", "No database was checked.", "Pass --database."))
        return findings
    from fencepost.doctor.database import check_database

    client = (
        stack.enter_context(connect(url, namespace)) if url and is_reachable(findings) else None
    )
    return findings + check_database(
        database, tables, client, max_late=max_late, can_deliver=accepts_jobs(findings)
    )


@doctor.command()
@server.server_options
@click.option(
    "--sample",
    type=click.IntRange(1, 100_000),
    default=1000,
    help="The number of random keys to inspect.",
)
def eviction(target: server.Target, sample: int) -> None:
    """Sample the server's keys and explain which ones its policy would evict.

    The exit status is 1 if journals, locks or jobs are in danger.
    """
    client, namespace, as_json = target.client, target.namespace, target.as_json
    if isinstance(slots := client._endpoint, Slots):
        slots()  # Load the slot map.
        nodes = ", ".join(map(str, slots.primaries()))
        raise Refused(
            f"each node of a cluster evicts separately; run this command on each of {nodes}"
        )

    def progress(done: int) -> None:
        show_progress(f"{done:,} of {sample:,} keys", quiet=as_json)

    report = run_sync(collect(client.port, namespace, sample, progress))
    show_progress("", quiet=as_json)
    findings = assess(report)
    if as_json:
        fields = ("policy", "settings", "used", "limit", "keys", "expiring", "evicted")
        summary = {name: getattr(report, name) for name in fields}
        echo_json({**summary, "sampled": len(report.sample), "findings": findings})
    else:
        echo(
            f"{report.keys:,} keys, {report.expiring:,} with a TTL. "
            f"Sampled {len(report.sample):,} and classified them for the namespace {namespace!r}."
        )
        click.echo("\n".join(format_findings(findings, _colour)))
    if any(finding.level == "danger" for finding in findings):
        raise SystemExit(1)


def _colour(level: Level, label: str) -> str:
    return click.style(label, fg=_COLOURS[level])
