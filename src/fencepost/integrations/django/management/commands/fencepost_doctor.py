"""``manage.py fencepost_doctor``: ``fencepost doctor`` for the servers in a project's settings."""

import json
from argparse import ArgumentParser
from dataclasses import asdict, replace
from typing import Any

from django.apps import apps
from django.conf import settings
from django.core.cache import caches
from django.core.checks import Error
from django.core.exceptions import ImproperlyConfigured
from django.core.management.base import BaseCommand, CommandError
from django.db import connections, router

from fencepost import Client, FencepostError, Refused
from fencepost._core.text import parse_duration, printable
from fencepost.doctor.deployment import accepts_jobs, check_client, is_reachable
from fencepost.doctor.findings import (
    FEATURES,
    Finding,
    Level,
    has_danger,
    make_report,
    with_options,
)
from fencepost.integrations.django import clients
from fencepost.integrations.django.apps import schemas_of
from fencepost.integrations.django.orm.like_models import LikeModels
from fencepost.integrations.django.orm.like_settings import database_of
from fencepost.wire.address import Address


class Command(BaseCommand):
    """Checks the project's servers, and each database that needs fencepost's tables."""

    help = (
        "Check Redis and the databases without changing their data, and show stuck work. "
        "Exits 1 if a finding is a danger."
    )
    requires_system_checks = ()  # An unrelated error must not prevent a diagnosis.

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Declare the command's options."""
        add = parser.add_argument
        add("--strict", action="store_true", help="Also exit with status 1 on warnings.")
        add(
            "--max-late",
            help="Warn about work that has been stuck for longer, such as 5m, and wait as long "
            "for a locked table.",
        )
        add("--feature", action="append", choices=FEATURES, help="Report only this; repeatable.")
        add("--table", action="append", help="A table that likes write to; repeatable.")
        add("--json", action="store_true", help="Print JSON.")

    def handle(self, *args: str, **options: Any) -> None:
        """Print the report, and fail if ``fencepost doctor`` would."""
        max_late = _max_late(options["max_late"])
        try:
            (_, client), *cache_servers = _servers()
            findings = _check_server(client)
            reachable = client if is_reachable(findings) else None
            tables = options["table"] or []
            findings += _check_databases(tables, reachable, max_late, accepts_jobs(findings))
        except ImportError as error:
            raise CommandError(f"{error}; install fencepost's sql extra") from error
        except (FencepostError, ImproperlyConfigured) as error:
            raise CommandError(printable(error)) from error
        for alias, other in cache_servers:
            findings += [
                replace(finding, node=f"cache {alias!r} {finding.node}".strip())
                for finding in _check_server(other)
                if "cache" in finding.features or finding.check == "stuck"  # As of cache.lock().
            ]
        findings += _command_line_note(findings)
        report = make_report(
            findings,
            client.namespace,
            features=options["feature"] or (),
            strict=options["strict"],
            max_late=max_late,
        )
        lines = [json.dumps(asdict(report))] if options["json"] else report.lines(self._colour)
        self.stdout.write("\n".join(lines))
        if not report.ok:
            raise CommandError("the deployment did not pass")

    def _colour(self, level: Level, label: str) -> str:
        style = self.style
        styles = {"danger": style.ERROR, "warning": style.WARNING, "ok": style.SUCCESS}
        return str(styles.get(level, str)(label))


def _max_late(value: object) -> float | None:
    try:
        seconds = None if value is None else parse_duration(str(value))
    except ValueError as error:
        raise CommandError(f"--max-late: {error}", returncode=2) from None
    if seconds and seconds < 0:
        raise CommandError(f"--max-late must not be negative, got {value}", returncode=2)
    return seconds


def _servers() -> list[tuple[str, Client]]:
    """Return a cache alias and a client for each server. The project's own server comes first."""
    found = []
    for alias, config in settings.CACHES.items():
        if clients.is_fencepost_backend(config["BACKEND"]):
            backend = getattr(caches[alias], "new", caches[alias])  # It may be a TransitionCache.
            found.append((alias, backend._native))  # noqa: SLF001
    if clients.configured_location() or clients.fallback_location or not found:
        found.insert(0, ("", clients.get_client()))
    distinct: dict[tuple[str, str], tuple[str, Client]] = {}
    for alias, client in found:
        distinct.setdefault((client.location, client.namespace), (alias, client))
    return [*distinct.values()]


def _check_server(client: Client) -> list[Finding]:
    """Check a server, and add its address to the advised commands, which do not read the settings."""
    is_embedded = client.location.startswith("embedded:")
    where = ["--url", client.location]
    if is_embedded:
        where = ["--data", client.location.removeprefix("embedded:")]
    elif isinstance(address := client._endpoint, Address) and address.path and address.db:
        where = ["--url", f"{client.location}?db={address.db}"]
    findings = check_client(client, embedded=is_embedded)
    return with_options(findings, [*where, "--namespace", client.namespace])


def _check_databases(
    tables: list[str], client: Client | None, max_late: float | None, can_deliver: bool
) -> list[Finding]:
    needed = {alias: schemas for alias in connections if (schemas := schemas_of(alias))}
    if not needed:
        text = "No database was checked, because FENCEPOST has no OUTBOX, GUARDS or LIKES."
        return [Finding("note", "schema", text)]
    from fencepost.doctor.database import check_database  # These need the sql extra.
    from fencepost.integrations.django.db.database import get_engine

    models = apps.get_models(include_auto_created=True)
    homes = {model._meta.db_table: model for model in models}  # noqa: SLF001  # It is public API.
    findings = []
    for alias, schemas in needed.items():
        own = [
            table
            for table in tables
            if len(needed) == 1 or table not in homes or router.db_for_write(homes[table]) == alias
        ]
        # No setting asks for the gate. Importing it adds it to the list, and the doctor does that.
        names = [each.name for each in schemas if each.name != "gate"]
        found = check_database(
            get_engine(alias), own, client, names, max_late=max_late, can_deliver=can_deliver
        )
        if not has_danger(found, "database") and all(each.check != "locked" for each in found):
            found += _check_likes(alias)
        node = f"database {alias!r}" if len(needed) > 1 else ""
        findings += [replace(finding, node=node) for finding in found]
    return findings


def _check_likes(alias: str) -> list[Finding]:
    """Report what ``check --database`` finds in the entries of ``LIKES`` that a database holds."""
    findings = []
    for name in clients.project_settings().get("LIKES", ()):
        if database_of(name) != alias:
            continue
        from fencepost.integrations.django.likes import cache_of, checks  # They need the sql extra.

        try:
            cache_of(name)
            messages = checks.examine(LikeModels(name), needs_tables=True)
        except (ImproperlyConfigured, Refused) as error:
            messages = [Error(f"LIKES[{name!r}] cannot be used: {error}")]
        for message in messages:
            level: Level = "danger" if message.is_serious() else "note"
            findings.append(Finding(level, "likes", message.msg, message.hint or "", ("likes",)))
    return findings


def _command_line_note(findings: list[Finding]) -> list[Finding]:
    """Say what the commands that other findings name need, if there are any."""
    affected = {name for each in findings if "`fencepost " in each.fix for name in each.features}
    text = "The `fencepost` command needs the cli extra, and does not read Django's settings."
    fix = "Install fencepost[cli], and add any user, password and TLS options to --url."
    features = tuple(name for name in FEATURES if name in affected)
    return [Finding("note", "commands", text, fix, features)] if features else []
