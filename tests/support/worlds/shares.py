"""Semaphore and read/write lock actors and invariants for the explorer."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from fencepost.lock.scripts import SHARED_SCRIPTS, Scripts
from fencepost.lock.shared import SharedTarget, read_target, semaphore_target, write_target
from fencepost.testing import View
from support.worlds.lock import Actor, LockWorld


class ShareWorld(LockWorld):
    """One semaphore or read/write lock and its actors.

    Args:
        scripts: The scripts, possibly mutated.
        permits: The semaphore's limit, or None for a read/write lock.
        check_exclusion: Treat conflicting holders as a violation. Disable it if leases can expire.
    """

    evicting = False
    """Whether the index of expiry times may be missing."""

    def __init__(
        self,
        scripts: Scripts = SHARED_SCRIPTS,
        *,
        permits: int | None = None,
        check_exclusion: bool = True,
    ) -> None:
        super().__init__(scripts, check_exclusion=check_exclusion)
        target = write_target("t", "x") if permits is None else semaphore_target("t", "x", permits)
        self.target: SharedTarget = replace(target, scripts=scripts)
        self.keys = self.target.keys
        self.targets: dict[str, SharedTarget] = {}

    def actors(self, **requests: Any) -> dict[str, Actor]:
        """Return holders by name. Each value is a weight, ``(weight, permits)``, "read" or "write"."""
        return {name: self.holder(name, share) for name, share in requests.items()}

    def holder(self, name: str, share: Any, **overrides: Any) -> Actor:
        """Return one holder."""
        if share in ("read", "write"):
            target = read_target("t", "x") if share == "read" else write_target("t", "x")
            target = replace(target, scripts=self.target.scripts)
        elif isinstance(share, tuple):
            target = replace(self.target, requested=share[0], permits=share[1])
        else:
            target = replace(self.target, requested=share)
        self.targets[name] = target
        return self.holds(target=target, **overrides)

    def conflicts(self, holders: tuple[str, ...], name: str) -> bool:
        targets = [self.targets[item] for item in (*holders, name)]
        return sum(item.requested for item in targets) > min(item.permits for item in targets)

    # Invariants

    def invariant(self, view: View) -> str | None:
        return super().invariant(view) or self.check_totals(view)

    def check_totals(self, view: View) -> str | None:
        """Check that the stored totals match the holders and respect every holder's limit."""
        fields = dict(view.value(self.keys.lock, {}))
        ends = dict(view.value(self.keys.ends, {}))
        used, bounds = fields.pop("#used", "0"), fields.pop("#bounds", "")
        deadlines = {name[1:]: int(fields.pop(name)) for name in list(fields) if name[0] == "@"}
        if ends and deadlines != {attempt: int(end) for attempt, end in ends.items()}:
            return f"expiry entries: {ends}, recorded deadlines: {deadlines}"
        ends = ends or (deadlines if self.evicting else {})
        shares = {attempt: share.split(" ")[:2] for attempt, share in fields.items()}
        held = sum(int(weight) for weight, _ in shares.values())
        if held != int(used):
            return f"{used} permits are counted, but {held} are held: {fields}"
        if set(ends) != set(shares):
            return f"expiry entries: {sorted(ends)}, holders: {sorted(shares)}"
        stored = dict(pair.split("=") for pair in bounds.split())
        limits = [permits for _, permits in shares.values()]
        if stored != {item: str(limits.count(item)) for item in limits}:
            return f"bounds are {bounds!r}, but the holders' limits are {limits}"
        if limits and held > min(map(int, limits)):
            return f"{held} permits exceed the limit {min(map(int, limits))}"
        return None
