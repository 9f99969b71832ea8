"""Hears of changes on all nodes of a cluster: a tracker a primary.

Who holds values by its word is told that it hears only while every primary that the map knows is listened to;
one that is lost, or one that has just been found, empties what is held. A slot that goes to a node which nobody
has heard of yet is the gap that is left: it is closed within ``LOOK`` seconds, and what is held ends by itself.
"""

from __future__ import annotations

import contextlib
import threading
from time import monotonic
from typing import TYPE_CHECKING, Final

from fencepost.errors import FencepostError
from fencepost.wire.push.tracking import BEAT, InvalidationListener, Tracker

if TYPE_CHECKING:
    from collections.abc import Iterable

    from fencepost.wire.address import Address
    from fencepost.wire.cluster.slots import Slots
    from fencepost.wire.options import WireOptions

LOOK: Final = 5.0
"""Seconds between two looks at the map, whether or not a call met a slot that had moved."""


class _Share:
    """What the tracker of one primary says, for the whole."""

    def __init__(self, whole: Trackers, address: Address) -> None:
        self._whole, self._address = whole, address

    def heard(self, names: Iterable[str] | None) -> None:
        self._whole.held.heard(names)

    def found(self) -> None:
        self._whole.tell(self._address, listens=True)

    def lost(self) -> None:
        self._whole.tell(self._address, listens=False)


class Trackers:
    """Tells ``held`` of changes under a prefix, on every node; see ``Tracker``.

    Args:
        place: Which primaries there are.
        options: Budgets.
        prefix: What the names begin with.
        held: Told of changes, in the trackers' threads.
        beat: Seconds between two questions whether a connection lives, and whether the map is new.
    """

    def __init__(
        self,
        place: Slots,
        options: WireOptions,
        prefix: str,
        held: InvalidationListener,
        beat: float = BEAT,
    ) -> None:
        self.held = held
        self._place, self._options, self._prefix, self._beat = place, options, prefix, beat
        self._lock = threading.Lock()
        self._trackers: dict[Address, Tracker] = {}
        self._listening: set[Address] = set()
        self._hears = False
        self._stopped = threading.Event()
        self._thread: threading.Thread | None = None

    def start(self) -> None:
        """Begin, in threads."""
        self._thread = threading.Thread(target=self._main, name="fencepost-trackers", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """End the connections and the threads."""
        self._stopped.set()
        if self._thread is not None:
            self._thread.join(self._options.budget)
        for tracker in list(self._trackers.values()):
            tracker.close()

    def forget(self) -> None:
        """In a forked child: let go of what is the parent's."""
        for tracker in self._trackers.values():
            tracker.forget()

    def tell(self, address: Address, *, listens: bool) -> None:
        """Whether changes at a primary are heard of from now on."""
        with self._lock:
            (self._listening.add if listens else self._listening.discard)(address)
            self._judge()

    def _judge(self) -> None:
        hears = bool(self._trackers) and self._listening >= set(self._trackers)
        if hears != self._hears:
            self._hears = hears
            (self.held.found if hears else self.held.lost)()

    def _main(self) -> None:
        looked = monotonic()
        while not self._stopped.is_set():
            if not self._place.ranges or monotonic() - looked > LOOK:
                looked = monotonic()
                with contextlib.suppress(FencepostError):  # the last map counts until there is one
                    self._place.look()
            self._follow()
            self._stopped.wait(self._beat)

    def _follow(self) -> None:
        """Have a tracker at each primary, and at nobody else."""
        primaries = set(self._place.primaries())
        new = []
        with self._lock:
            gone = [self._trackers.pop(one) for one in set(self._trackers) - primaries]
            for address in primaries - set(self._trackers):
                share = _Share(self, address)
                tracker = Tracker(address, self._options, self._prefix, share, self._beat)
                self._trackers[address] = tracker
                new.append(tracker)
            self._judge()
        for tracker in new:
            tracker.start()
        for tracker in gone:
            tracker.close()
