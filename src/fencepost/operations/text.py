"""Format durations, times, schedules and cache reports for people."""

from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from typing import Final

from fencepost._core.text import reaction_change
lazy from fencepost.jobs.cron.registry import BlockingRun
lazy from fencepost.likes import DeadLetter, ReactionDeadLetter
lazy from fencepost.operations.cache import KeyReport

NO_FLUSHER: Final = "No flusher is running, or it is not keeping up."


def duration(seconds: float) -> str:
    """Format seconds in a unit that suits their size."""
    for unit, length in (("d", 86400), ("h", 3600), ("min", 60)):
        if seconds >= 2 * length:
            return f"{seconds / length:.0f} {unit}"
    if 0 < seconds < 1:
        return f"{seconds * 1000:.0f} ms"
    return f"{seconds:.1f} s" if 0 < seconds < 10 else f"{seconds:.0f} s"


def counted(number: int, noun: str) -> str:
    """Return a number with its noun, such as ``1 item`` or ``2,000 items``."""
    return f"{number:,} {noun}{'' if number == 1 else 's'}"


def utc(seconds: float) -> str:
    """Format a Unix time. The value 0 means that there is no time."""
    return f"{datetime.fromtimestamp(seconds, UTC):%Y-%m-%d %H:%M:%S}Z" if seconds else "-"


def without_sql(error: str) -> str:
    """Remove the statement and the parameters that SQLAlchemy appends to an error message."""
    return error.partition("[SQL: ")[0].rstrip()


def some(names: Sequence[str]) -> str:
    """Quote the first few names, and count the others."""
    return ", ".join(map(repr, names[:3])) + (f" and {len(names) - 3:,} more" if names[3:] else "")


def skipped_runs(run: BlockingRun) -> str:
    """Explain why a schedule does not start new runs."""
    return f"runs are skipped, because the last one has been running for {duration(run.age)} on {run.worker}"


def describe_letter(letter: DeadLetter | ReactionDeadLetter) -> str:
    """Describe a rejected like or reaction in one line."""
    if hasattr(letter, "liked"):
        action = "like of" if letter.liked else "unlike of"
    else:
        action = f"reaction ({reaction_change(letter.added, letter.removed, letter.replaces)}) to"
    return f"{utc(letter.at)}  {action} item {letter.item} by user {letter.user}: {letter.reason}"


def key_summary(report: KeyReport) -> str:
    """Explain what a read of the key would do, and why."""
    if report.state == "unreadable":
        return "The stored data is not an entry for this key. The next read discards it."
    if report.unsaved:
        return "This write-behind value has not reached the database. Invalidation keeps it."
    if report.state == "fresh":
        return (
            "Reads are served from this entry. Once it is invalidated, they need a working loader."
        )
    if report.state == "stale":
        return (
            "The next read returns this entry and refreshes it in the background. If it stays stale "
            "after reads, its loader may be failing, so read the application's log. Invalidating "
            "the entry would then turn those reads into errors."
        )
    if report.size is None:
        return "No entry is stored. The next read calls the loader."
    if not all(report.tags.values()):
        return "A tag of this entry was invalidated. The next read calls the loader."
    return "The entry has expired or was invalidated. The next read calls the loader."


def key_facts(report: KeyReport) -> Iterator[tuple[str, str]]:
    """Yield a label and a value for each fact that applies to the key."""
    if report.size is not None:
        yield "Value", "none (negative entry)" if report.negative else f"{report.size:,} bytes"
    if report.fresh_for is not None and report.state != "gone":
        yield "Fresh for" if report.fresh_for > 0 else "Stale for", duration(abs(report.fresh_for))
    if report.ends_in is not None:
        yield "Expires in", duration(report.ends_in)
    if report.load_time:
        yield "Load time", duration(report.load_time)
    if report.revision is not None:
        yield "Revision", str(report.revision)
    if report.revision_floor is not None:
        yield "Revision floor", str(report.revision_floor)
    for tag, valid in report.tags.items():
        yield "Tag", f"{tag or 'any tag'} ({'valid' if valid else 'invalidated'})"
    if report.lease_left:
        yield "Load in progress", f"its lease expires in {duration(report.lease_left)}"
    if report.writers:
        yield "Writes in progress", str(report.writers)
    if report.shards:
        yield "Shards", str(report.shards)
    yield "Redis key", report.redis_key
