"""``fencepost cache``: explain, invalidate and clear cache entries, and manage write-behind."""

from __future__ import annotations

from typing import Any, Final

import click

from fencepost import Client
from fencepost._core.port import run_sync
from fencepost.cache.arguments import tag_names
from fencepost.cache.protocol.clear import clear as clear_entries
from fencepost.cache.protocol.write import invalidate_tags
from fencepost.cache.write_behind import AsyncWriteBehind, WriteBehind
from fencepost.cli.dead_letters import ListByDefault, all_option, require_selection, yes_option
from fencepost.cli.likes_runner import call, open_app, run_on
from fencepost.cli.output import echo, echo_json
from fencepost.cli.params import DURATION
from fencepost.cli.server import ServerGroup, server_options, with_client
from fencepost.dashboard.queries import cache as queries
from fencepost.dashboard.queries.dead_letters import change_writes, read_writes
from fencepost.dashboard.queries.journals import read_write_behind
from fencepost.dashboard.text import key_facts, key_summary

_Settings = tuple[str | None, str, bool]
_OUTCOMES: Final = {
    "invalidated": "invalidated",
    "missing": "no entry",
    "unsaved": "kept the unsaved write-behind value",
}
_remember_option: Final = click.option(
    "--remember",
    type=DURATION,
    default=queries.DEFAULT_REMEMBER,
    show_default=True,
    help="How long older loads stay rejected, if that is longer than the cache's own setting.",
)


@click.group(cls=ServerGroup)
@server_options
@click.pass_context
def cache(context: click.Context, url: str | None, namespace: str, as_json: bool) -> None:
    """Explain, invalidate and clear entries, and manage write-behind."""
    context.obj = (url, namespace, as_json)


@cache.command()
@click.argument("name")
@click.argument("key")
@click.pass_obj
def explain(settings: _Settings, name: str, key: str) -> None:
    """Show the state of KEY in the cache NAME, without changing it."""
    url, namespace, as_json = settings
    report = with_client(
        url, namespace, lambda client: run_sync(queries.explain(client, name, key))
    )
    if as_json:
        echo_json(report)
        return
    echo(f"{key}: {report.state} ({_describe(name, namespace)})")
    echo(key_summary(report))
    for label, value in key_facts(report):
        echo(f"  {label}: {value}")


@cache.command()
@click.argument("name")
@click.argument("keys", nargs=-1)
@click.option("--tag", "tags", multiple=True, help="Invalidate a tag. Can be repeated.")
@click.option("--soft", is_flag=True, help="Mark KEYS as stale instead of removing them.")
@_remember_option
@click.pass_obj
def invalidate(
    settings: _Settings,
    name: str,
    keys: tuple[str, ...],
    tags: tuple[str, ...],
    soft: bool,
    remember: float,
) -> None:
    """Invalidate KEYS or tags in the cache NAME, including loads in progress.

    Unsaved write-behind values are kept.
    """
    url, namespace, as_json = settings
    if not keys and not tags:
        raise click.UsageError("pass at least one key or --tag")
    if soft and tags:
        raise click.UsageError("--soft applies only to keys, not to --tag")

    async def apply(client: Client) -> dict[str, str]:
        valid_tags = tag_names(tags)
        outcomes = await queries.invalidate(client, name, keys, hard=not soft, remember=remember)
        if valid_tags:
            context = await queries.cache_context(client, name, remember)
            await invalidate_tags(client.port, context, valid_tags)
        return outcomes

    outcomes = with_client(url, namespace, lambda client: run_sync(apply(client)))
    if as_json:
        echo_json({"keys": outcomes, "tags": tags})
        return
    for key, outcome in outcomes.items():
        echo(f"{key}: {_OUTCOMES[outcome]} ({_describe(name, namespace)})")
    for tag in tags:
        echo(f"tag {tag}: invalidated ({_describe(name, namespace)})")


@cache.command()
@click.argument("name")
@click.option("--prefix", help="Remove only the keys that start with this text.")
@yes_option
@_remember_option
@click.pass_obj
def clear(settings: _Settings, name: str, prefix: str | None, yes: bool, remember: float) -> None:
    """Remove all entries of the cache NAME, and revoke loads in progress.

    This scans the server's whole keyspace twice. Unsaved write-behind values are kept.
    """
    url, namespace, as_json = settings
    if prefix == "":  # An unset shell variable must not widen the command to the whole cache.
        raise click.UsageError("--prefix must not be empty; omit it to clear the whole cache")
    target = _describe(name, namespace)
    if prefix:
        target = f"the keys starting with {prefix!r} from {target}"

    def apply(client: Client) -> None:
        context = run_sync(queries.cache_context(client, name, remember))
        if not yes:
            click.confirm(f"Clear {target}?", abort=True, err=True)
        run_sync(clear_entries(client.port, context, prefix or ""))

    with_client(url, namespace, apply)
    if as_json:
        echo_json({"cache": name, "prefix": prefix, "cleared": True})
    else:
        echo(f"cleared {target}")


@cache.command()
@click.argument("name")
@click.pass_obj
def status(settings: _Settings, name: str) -> None:
    """Show the unsaved write-behind values of the cache NAME, and why they wait."""
    url, namespace, as_json = settings
    row = with_client(url, namespace, lambda client: run_sync(read_write_behind(client, name)))
    if as_json:
        backlog = {"values": row.pending, "oldest": row.lag, "failure": row.failure}
        echo_json({**backlog, "dead_letters": row.dead_letters})
        return
    age = f"; the oldest is {row.lag:.1f} s old" if row.pending else ""
    echo(f"{row.pending} values are pending{age} ({_describe(name, namespace)})")
    if row.failure:
        echo(f"changes are waiting: {row.failure}")
    if row.dead_letters:
        echo(f"{row.dead_letters} values are dead letters")


@cache.group("dead-letters", cls=ListByDefault)
def dead_letters() -> None:
    """List, replay or discard rejected write-behind values."""


@dead_letters.command("list")
@click.argument("name")
@click.option(
    "--limit",
    type=click.IntRange(1),
    default=20,
    show_default=True,
    help="Maximum number of keys to list.",
)
@click.pass_obj
def list_dead_letters(settings: _Settings, name: str, limit: int) -> None:
    """List the rejected keys of the cache NAME, and their errors."""
    url, namespace, as_json = settings
    letters = with_client(url, namespace, lambda client: run_sync(read_writes(client, name, limit)))
    if as_json:
        echo_json(letters)
        return
    for letter in letters:
        echo(f"{letter.key}: {letter.reason}")
    if not letters:
        echo(f"no dead letters ({_describe(name, namespace)})")


@dead_letters.command()
@click.argument("name")
@click.argument("keys", nargs=-1)
@all_option
@_remember_option
@click.pass_obj
def replay(
    settings: _Settings, name: str, keys: tuple[str, ...], everything: bool, remember: float
) -> None:
    """Return dead letters of the cache NAME to its journal.

    The application's flusher then saves them. A replay never overrides a newer write of the key.
    """
    url, namespace, as_json = settings
    require_selection(bool(keys), everything, "KEYS")
    count = with_client(
        url,
        namespace,
        lambda client: run_sync(change_writes(client, name, "replay", keys or None, remember)),
    )
    if as_json:
        echo_json({"replayed": count})
    else:
        echo(f"returned {count} dead letters to the journal ({_describe(name, namespace)})")


@dead_letters.command()
@click.argument("name")
@click.argument("keys", nargs=-1)
@all_option
@yes_option
@click.pass_obj
def discard(
    settings: _Settings, name: str, keys: tuple[str, ...], everything: bool, yes: bool
) -> None:
    """Delete dead letters of the cache NAME permanently."""
    url, namespace, as_json = settings
    require_selection(bool(keys), everything, "KEYS")
    target = _describe(name, namespace)
    if everything and not yes:
        click.confirm(f"Delete all dead letters of {target} permanently?", abort=True, err=True)
    count = with_client(
        url,
        namespace,
        lambda client: run_sync(change_writes(client, name, "discard", keys or None)),
    )
    if as_json:
        echo_json({"discarded": count})
    else:
        echo(f"discarded {count} dead letters ({target})")


@cache.command()
@click.option(
    "--app",
    required=True,
    help="package.module:name of the result of cache.behind(), or of a function that returns one "
    "or a context manager for one. It determines the server, the namespace and the database.",
)
@click.confirmation_option(prompt="Save all pending and future values to this writer's database?")
@click.pass_obj
def adopt(settings: _Settings, app: str) -> None:
    """Move a write-behind journal to the database of the writer's gate.

    Processes that use the former database are rejected from then on.
    """
    *_, as_json = settings

    async def run(writer: AsyncWriteBehind[Any] | WriteBehind[Any]) -> int:
        await call(writer.adopt_database)
        pending = (await call(writer.backlog)).values
        if as_json:
            echo_json({"pending": pending})
        else:
            echo(f"adopted the database for cache {writer.name!r}; {pending} values are pending")
        return 0

    run_on(lambda stack: open_app(stack, app, AsyncWriteBehind, WriteBehind), run)


def _describe(name: str, namespace: str) -> str:
    return f"cache {name!r} in namespace {namespace!r}"
