"""Estimate recent key frequencies, including those of keys that are not cached.

This is a count-min sketch (Cormode and Muthukrishnan, 2005) as used by TinyLFU. A key has one
counter in each of four rows, and its estimate is their minimum. Counters stop at 15. They are all
halved after ten accesses per unit of capacity. Each counter takes a whole byte, so that
``bytes.translate`` can halve them in one call.
"""

from __future__ import annotations

from typing import Final

Counters = tuple[int, int, int, int]
_HALVED: Final = bytes(n >> 1 for n in range(256))
_CEILING: Final = 15
_SAMPLE: Final = 10
_MULTIPLIERS: Final = (
    0x9E3779B97F4A7C15,
    0xC2B2AE3D27D4EB4F,
    0x165667B19E3779F9,
    0xD6E8FEB86659FD93,
)


class Sketch:
    """A frequency sketch for a cache of about ``capacity`` keys."""

    __slots__ = ("_mask", "_row", "_rows", "_sample", "_seen")

    def __init__(self, capacity: int) -> None:
        self._row = 4 << max(capacity - 1, 15).bit_length()
        self._mask = self._row - 1
        self._rows = bytearray(4 * self._row)
        self._sample = _SAMPLE * max(capacity, 16)
        self._seen = 0

    def counters(self, key: object) -> Counters:
        """Return the offsets of a key's four counters."""
        # The hash of an int is the int itself. The high half of a product mixes all of its bits.
        number = hash(key) & 0xFFFFFFFFFFFFFFFF
        number ^= number >> 32
        row, mask = self._row, self._mask
        first, second, third, fourth = _MULTIPLIERS
        return (
            (number * first >> 32) & mask,
            row + ((number * second >> 32) & mask),
            2 * row + ((number * third >> 32) & mask),
            3 * row + ((number * fourth >> 32) & mask),
        )

    def count(self, counters: Counters) -> int:
        """Return a key's estimated frequency, which is at most 15."""
        rows = self._rows
        a, b, c, d = counters
        return min(rows[a], rows[b], rows[c], rows[d])

    def increment(self, counters: Counters) -> None:
        """Count one access to a key."""
        rows = self._rows
        a, b, c, d = counters  # Unrolled, because this dominates the cost of a W-TinyLFU hit.
        if rows[a] < _CEILING:
            rows[a] += 1
        if rows[b] < _CEILING:
            rows[b] += 1
        if rows[c] < _CEILING:
            rows[c] += 1
        if rows[d] < _CEILING:
            rows[d] += 1
        self._seen += 1
        if self._seen >= self._sample:
            self._rows = rows.translate(_HALVED)
            self._seen //= 2
