"""``fencepost cache``: explain, invalidate and clear cache entries, and manage write-behind."""

import functools
import shlex
from collections.abc import Callable
from dataclasses import asdict, replace
from typing import Any, Final

import click

from fencepost._core.port import run_sync
from fencepost.cache.arguments import tag_names
from fencepost.cache.protocol.clear import clear as clear_entries
from fencepost.cache.protocol.write import invalidate_tags
from fencepost.cache.scope import KeyScope
from fencepost.cache.write_behind import AsyncWriteBehind, WriteBehind
from fencepost.cli import params
from fencepost.cli.likes_runner import call, open_app, run_on
from fencepost.cli.output import echo
from fencepost.cli.server import ServerGroup, Target, pass_target, server_options
from fencepost.operations import cache as queries
from fencepost.operations import journals
from fencepost.operations.cache import SimilarKeys, find_similar, meant_key, meant_name
from fencepost.operations.text import key_facts, key_summary

_OUTCOMES: Final = {
    "invalidated": "invalidated",
    "missing": "no entry",
    "unsaved": "kept the unsaved write-behind value",
}
_remember_option: Final = click.option(
    "--remember",
    type=params.DURATION,
    default=queries.DEFAULT_REMEMBER,
    help="How long older loads stay rejected, if that is longer than the cache's own setting.",
)


def _on_cache(command: Callable[..., None]) -> Any:
    """Pass the ``Target``, and the name of the cache that the argument NAME means."""

    @functools.wraps(command)
    def run(target: Target, name: str, **options: Any) -> None:
        command(target, run_sync(meant_name(target.client, name)), **options)

    return pass_target(run)


@click.group(cls=ServerGroup)
@server_options
def cache(target: Target) -> None:
    """Explain, invalidate and clear entries, and manage write-behind."""


@cache.command()
@click.argument("name")
@click.argument("key")
@_on_cache
def explain(target: Target, name: str, key: str) -> None:
    """Show the state of KEY in the cache NAME, without changing it.

    If KEY has no entry, a few keys that contain it are listed. To find the key of a cached
    function, pass one of its arguments.
    """
    key = run_sync(meant_key(target.client, name, key))
    report = run_sync(queries.explain(target.client, name, key))
    facts = [f"  {label}: {value}" for label, value in key_facts(report)]
    heading = f"{key}: {report.state} ({target.describe('cache', name)})"
    similar = run_sync(find_similar(target.client, name, [key] if report.is_missing else []))
    lines = [heading, key_summary(report), *facts, *_suggestions(similar)]
    target.print({**asdict(report), "similar": similar.matches.get(key, [])}, lines)


def _suggestions(similar: SimilarKeys) -> list[str]:
    keys = [key for matches in similar.matches.values() for key in matches]
    lines = [f"  Similar key: {shlex.quote(key)}" for key in keys]
    if similar.is_empty:
        lines.append("  This cache has no entries. Check its name and the namespace.")
    if not similar.complete:
        lines.append("  Not every key was searched. function.key(...) returns the key of a call.")
    return lines


@cache.command()
@click.argument("name")
@click.argument("keys", nargs=-1)
@click.option("--tag", "tags", multiple=True, help="Invalidate a tag. Can be repeated.")
@click.option("--soft", is_flag=True, help="Mark the entries as stale instead of removing them.")
@_remember_option
@_on_cache
def invalidate(
    target: Target,
    name: str,
    keys: tuple[str, ...],
    tags: tuple[str, ...],
    soft: bool,
    remember: float,
) -> None:
    """Invalidate KEYS or tags in the cache NAME, including loads in progress.

    Unsaved write-behind values are kept. For a key without an entry, a few keys that contain it
    are listed on stderr, but not invalidated. --json skips that search.
    """
    if not keys and not tags:
        raise click.UsageError("pass at least one key or --tag")
    client, valid_tags, where = target.client, tag_names(tags), target.describe("cache", name)
    meant = {key: run_sync(meant_key(client, name, key)) for key in keys}
    names = [*meant.values()]
    results = run_sync(queries.invalidate(client, name, names, hard=not soft, remember=remember))
    outcomes = {key: results[meant[key]] for key in keys}
    if valid_tags:
        context = run_sync(queries.cache_context(client, name, remember))
        # Nothing shows which form of a pasted tag is in use.
        trimmed = [tag.strip() or tag for tag in valid_tags]
        both_forms = tag_names([*valid_tags, *trimmed])
        run_sync(invalidate_tags(client.port, context, both_forms, hard=not soft))
    lines = [f"{key}: {_OUTCOMES[outcome]} ({where})" for key, outcome in outcomes.items()]
    lines += [f"tag {tag}: invalidated ({where})" for tag in tags]
    target.print({"keys": outcomes, "tags": tags}, lines)
    if not target.as_json:  # A script that reads JSON does not wait for a scan.
        missing = [key for key in results if results[key] == "missing"]
        similar = run_sync(find_similar(client, name, missing))
        if len(missing) < len(results):  # This command may have removed the last entry.
            similar = replace(similar, is_empty=False)
        for line in _suggestions(similar):
            echo(line, err=True)


@cache.command()
@click.argument("name")
@click.option("--prefix", help="Remove only the keys that start with this text.")
@params.yes_option
@_remember_option
@_on_cache
def clear(target: Target, name: str, prefix: str | None, yes: bool, remember: float) -> None:
    """Remove all entries of the cache NAME, and revoke loads in progress.

    This scans the server's whole keyspace twice. Unsaved write-behind values are kept.
    """
    if prefix == "":  # An unset shell variable must not widen the command to the whole cache.
        raise click.UsageError("--prefix must not be empty; omit it to clear the whole cache")
    entries = target.describe("cache", name)
    if prefix:
        entries = f"the keys starting with {prefix!r} from {entries}"
    context = run_sync(queries.cache_context(target.client, name, remember))
    if not yes:
        click.confirm(f"Clear {entries}?", abort=True, err=True)
    run_sync(clear_entries(target.client.port, context, KeyScope(prefix or "")))
    target.print({"cache": name, "prefix": prefix, "cleared": True}, [f"cleared {entries}"])


@cache.command()
@click.argument("name")
@_on_cache
def status(target: Target, name: str) -> None:
    """Show the unsaved write-behind values of the cache NAME, and why they wait."""
    row = run_sync(journals.read_write_behind(target.client, name))
    age = f"; the oldest is {row.lag:.1f} s old" if row.pending else ""
    lines = [f"{row.pending} values are pending{age} ({target.describe('cache', name)})"]
    if row.trouble:
        lines.append(f"changes are waiting: {row.trouble}")
    if row.dead_letters:
        lines.append(f"{row.dead_letters} values are dead letters")
    backlog = {"values": row.pending, "oldest": row.lag, "failure": row.failure}
    target.print({**backlog, "dead_letters": row.dead_letters}, lines)


@cache.group("dead-letters", cls=params.ListByDefault)
def dead_letters() -> None:
    """List, replay or discard rejected write-behind values."""


@dead_letters.command("list")
@click.argument("name")
@click.option("--limit", type=click.IntRange(1), default=20, help="Maximum number of keys to list.")
@_on_cache
def list_dead_letters(target: Target, name: str, limit: int) -> None:
    """List the rejected keys of the cache NAME, and their errors."""
    letters = run_sync(journals.read_writes(target.client, name, limit))
    lines = [f"{letter.key}: {letter.reason}" for letter in letters]
    target.print(letters, lines or [f"no dead letters ({target.describe('cache', name)})"])


@dead_letters.command()
@click.argument("name")
@click.argument("keys", nargs=-1)
@params.all_option
@_remember_option
@_on_cache
def replay(
    target: Target, name: str, keys: tuple[str, ...], everything: bool, remember: float
) -> None:
    """Return dead letters of the cache NAME to its journal.

    The application's flusher then saves them. A replay never overrides a newer write of the key.
    """
    params.require_selection(bool(keys), everything, "KEYS")
    count = run_sync(journals.change_writes(target.client, name, "replay", keys or None, remember))
    line = f"returned {count} dead letters to the journal ({target.describe('cache', name)})"
    target.print({"replayed": count}, [line])


@dead_letters.command()
@click.argument("name")
@click.argument("keys", nargs=-1)
@params.all_option
@params.yes_option
@_on_cache
def discard(target: Target, name: str, keys: tuple[str, ...], everything: bool, yes: bool) -> None:
    """Delete dead letters of the cache NAME permanently."""
    params.require_selection(bool(keys), everything, "KEYS")
    where = target.describe("cache", name)
    if everything and not yes:
        letters = run_sync(journals.read_writes(target.client, name))
        params.confirm_discard(len(letters), f"of {where}")
        count = run_sync(journals.discard_writes(target.client, name, letters))
    else:
        count = run_sync(journals.change_writes(target.client, name, "discard", keys or None))
    target.print({"discarded": count}, [f"discarded {count} dead letters ({where})"])


@cache.command()
@click.option(
    "--app",
    required=True,
    help="package.module:name of the result of cache.behind(), or of a function that returns one "
    "or a context manager for one. It determines the server, the namespace and the database.",
)
@click.confirmation_option(prompt="Save all pending and future values to this writer's database?")
@pass_target
def adopt(target: Target, app: str) -> None:
    """Move a write-behind journal to the database of the writer's gate.

    Processes that use the former database are rejected from then on.
    """

    async def run(writer: AsyncWriteBehind[Any] | WriteBehind[Any]) -> None:
        await call(writer.adopt_database)
        pending = (await call(writer.backlog)).values
        line = f"adopted the database for cache {writer.name!r}; {pending} values are pending"
        target.print({"pending": pending}, [line])

    run_on(lambda stack: open_app(stack, app, AsyncWriteBehind, WriteBehind), run)
