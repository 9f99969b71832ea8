"""The protocol that merges the sampled call rates of all processes.

1. A key becomes hot only through confirmed samples, never through the error that its counter
   inherited in the sketch.
2. Nothing is counted twice. One script subtracts a process's previous report and adds the new one,
   so a repeated or lost report is harmless.
3. A report that is three intervals old is removed by the next merge. If all processes stop, the
   keys expire.
4. The script applies the thresholds, so all processes agree on which keys are hot.
5. A burst is detected by the second merge of each process, which is the first to cover a full
   interval of it.

The totals are not a snapshot, because each process's interval starts at a different time.
"""

from dataclasses import dataclass
from itertools import batched
from typing import Any, Final

from fencepost._core.keys import escape
from fencepost._core.port import Port
from fencepost._core.script import Script, load_script
from fencepost.hotkeys.meter import Meter, Report
from fencepost.hotkeys.options import HotKeysOptions

# -- The merge script and its typed reply.


@dataclass(frozen=True, slots=True)
class HotKey:
    """The call rate of one key, summed over all reporting processes.

    Attributes:
        name: The cache and the key, such as ``cache:products:42``.
        estimate: Estimated calls per second, which is ``reads + writes``.
        error: The most by which the sketches can have undercounted. Sampling adds a random error.
        reads: Estimated reads per second.
        writes: Estimated writes per second.
        since: Unix time at which the key became hot, or None if it is not hot.
    """

    name: str
    estimate: int
    error: int
    reads: int
    writes: int
    since: float | None

    @property
    def hot(self) -> bool:
        """Whether the rate reached ``enter`` and has not fallen below ``leave`` since."""
        return self.since is not None


@dataclass(frozen=True, slots=True)
class Merged:
    """The busiest keys in descending order, at the server's Unix time ``at``."""

    at: float
    processes: int
    keys: tuple[HotKey, ...]


def _parse(reply: Any) -> Merged:
    now_ms, processes, floor, *rows = reply
    keys = []
    for name, calls, reported_writes, since_ms in batched(rows, 4, strict=True):
        writes = min(max(reported_writes, 0), calls)
        since = since_ms / 1000 if since_ms else None
        keys.append(HotKey(name.decode(), calls, max(floor, 0), calls - writes, writes, since))
    return Merged(now_ms / 1000, processes, tuple(keys))


MERGE: Final[Script[Merged]] = load_script(__package__, "merge", _parse)


# -- The protocol that merges the sampled call rates of all processes.


@dataclass(frozen=True, slots=True)
class TrackerContext:
    """The five keys that hold a namespace's totals. They share one cluster slot."""

    keys: tuple[str, ...]
    script: Script[Merged] = MERGE

    async def merge(
        self, io: Port, process: str, report: Report, options: HotKeysOptions, limit: int
    ) -> Merged:
        """Replace this process's report, and return up to ``limit`` keys that may be hot."""
        settings = (options.enter, options.leave, options.keep_ms, limit)
        return await io.run(self.script(self.keys, (process, report.text(), *settings)))

    async def read(self, io: Port, limit: int) -> Merged:
        """Return the ``limit`` busiest keys without reporting."""
        return await io.run(self.script(self.keys, ("", "", 0, 0, 0, limit)))


def tracker_context(namespace: str) -> TrackerContext:
    """Return the context for a namespace."""
    tag = f"{{{escape(namespace)}:hotkeys}}"
    return TrackerContext(tuple(f"{tag}:{letter}" for letter in "nwrah"))


async def tick(
    io: Port, context: TrackerContext, process: str, meter: Meter, limit: int
) -> tuple[Report, Merged]:
    """Report the latest interval. After an error, the next report replaces this one."""
    report = meter.take_report(io.now())
    return report, await context.merge(io, process, report, meter.options, limit)


def changed(
    before: dict[str, HotKey], merged: Merged
) -> tuple[dict[str, HotKey], list[HotKey], list[HotKey]]:
    """Return the hot keys by name, the keys that became hot, and the keys that cooled."""
    hot = {key.name: key for key in merged.keys if key.hot}
    heated = [key for name, key in hot.items() if name not in before]
    cooled = [key for name, key in before.items() if name not in hot]
    return hot, heated, cooled
