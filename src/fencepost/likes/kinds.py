"""The kinds of a reaction cache: which values are valid, and how Redis stores them.

A kind's *key* is its value as escaped text. A process can therefore count and save a kind that its own
configuration does not list. Existing rows beyond a limit are counted too, and
``unreact(item, user)`` removes them.
"""

from collections.abc import Collection, Mapping
from enum import Enum
from typing import Any, Final, TypeAlias

from fencepost._core import validate
from fencepost._core.keys import escape, unescape
from fencepost._core.text import brief
from fencepost.errors import Refused
from fencepost.likes.pending import State, StateChange, Tally, kinds_in

Kind: TypeAlias = int | str | Enum
"""A value of the kind column. It can also be a boolean."""
MAX_KIND_LENGTH: Final = 300
"""The most characters in a caller's kind. ``lua/_kinds.lua`` limits the number of kinds."""
_MAX_WEIGHT: Final = 2**31 - 1
_EMPTY: Final = "%"  # The key of an empty string, which only other code can store.


class Kinds:
    """Converts between the application's kinds and their keys.

    Args:
        stored_type: ``int``, ``str``, ``bool`` or an ``Enum``.
        listed: The kinds that a user may add, or None for any.
        multiple: Whether a user can have several kinds on one item.
        weights: What each kind adds to a score, or None if an integer kind adds itself.

    Attributes:
        listed: The listed kinds by their keys. It is empty if any kind is accepted.
        weights: The weights, keyed by kinds as a status has them.
    """

    def __init__(
        self,
        stored_type: type[Any],
        listed: Collection[Any] | None,
        multiple: bool,
        weights: Mapping[Any, int] | None = None,
    ) -> None:
        if not isinstance(multiple, bool):
            raise Refused(f"multiple must be True or False, got {brief(multiple)}")
        is_list = isinstance(listed, Collection) and not isinstance(listed, str | bytes)
        if listed is not None and not (is_list and listed):
            raise Refused(
                "kinds= must list the kinds that a user may choose, such as [1, -1], or be None to "
                "accept any value"
            )
        self.stored_type = stored_type
        self.multiple = multiple
        self.listed = {key: self._parse(key) for key in map(self.checked_key, listed or ())}
        self._zeros = dict.fromkeys(self.listed.values(), 0)
        self.weights = None if weights is None else self._checked_weights(weights)

    def adding(self, kind: object) -> StateChange:
        """Return the change of a call of ``react``, or raise ``Refused``."""
        key = self.checked_key(kind)
        if self.listed and key not in self.listed:
            raise Refused(f"kind must be one of {[*self._zeros]!r:.200}, got {brief(kind)}")
        return f"~{key}" if self.multiple else f"0~{key}"

    def removing(self, kind: object) -> StateChange:
        """Return the change of a call of ``unreact``, or raise ``Refused``."""
        return False if kind is None else f"#{self.checked_key(kind)}"

    def checked_key(self, kind: object) -> str:
        """Return the key of a caller's kind, or raise ``Refused`` if no row can have it."""
        stored = self._to_stored(kind)
        if isinstance(stored, Enum) and not issubclass(self.stored_type, Enum):
            stored = stored.value
        if isinstance(stored, str) and self.stored_type is str:
            stored = str.__str__(stored)  # Frameworks mark text with subclasses.
        if type(stored) is not self.stored_type:
            raise Refused(
                f"kind must be {self.stored_type.__name__}, got {type(kind).__name__} {brief(kind)}"
            )
        if type(stored) is str and not 0 < len(stored) <= MAX_KIND_LENGTH:
            raise Refused(f"kind must have 1 to {MAX_KIND_LENGTH} characters, got {len(stored)}")
        self._check_stored(stored)
        return _key_of(stored)

    def key(self, kind: object) -> str:
        """Return the key of a row's kind. No limit applies."""
        return _key_of(self._to_stored(kind))

    def value(self, key: str) -> Any:
        """Return the kind that has this key."""
        return self.listed[key] if key in self.listed else self._parse(key)

    def values(self, state: State) -> frozenset[Any]:
        """Return the kinds of a user's state."""
        return frozenset(map(self.value, kinds_in(state)))

    def counts(self, count: int) -> dict[Any, int]:
        """Return a new dict with the count of each listed kind, and then of the others."""
        if not isinstance(count, Tally):
            return self._zeros.copy()
        if count.decoded is None:  # Readers share a head's tally until the head changes.
            found = {self.value(key): number for key, number in sorted(count.kinds.items())}
            count.decoded = self._zeros | found
        return count.decoded.copy()

    def decoded[T](self, by_key: Mapping[str, T]) -> dict[Any, T]:
        """Key a dict by kinds, in the order of ``counts``."""
        keys = [*filter(by_key.__contains__, self.listed), *sorted(by_key.keys() - self.listed)]
        return {self.value(key): by_key[key] for key in keys}

    def weight(self, key: str) -> Any:
        """Return what one reaction adds to a score column."""
        kind = self.value(key)
        return kind if self.weights is None else self.weights.get(kind, 0)

    def _checked_weights(self, weights: object) -> dict[Any, int]:
        if not isinstance(weights, Mapping):
            raise Refused(f"weights= must be a dict of kinds and integers, got {brief(weights)}")
        for kind, weight in weights.items():
            validate.integer(f"the weight of {brief(kind)}", weight, -_MAX_WEIGHT, _MAX_WEIGHT)
        return {self.value(self.checked_key(kind)): int(weights[kind]) for kind in weights}

    def _parse(self, key: str) -> Any:
        text = text_of(key)
        if issubclass(self.stored_type, Enum):
            return self._from_stored(self.stored_type[text])
        if self.stored_type is bool:
            return self._from_stored(text == "True")
        return self._from_stored(self.stored_type(text))

    def _to_stored(self, kind: Any) -> Any:
        """Convert a kind as its column's type does."""
        return kind

    def _from_stored(self, stored: Any) -> Any:
        """Reverse ``_to_stored``."""
        return stored

    def _check_stored(self, stored: Any) -> None:
        """Raise ``Refused`` if the column cannot hold a value of the right type."""


def kinds_of(store: object) -> Kinds | None:
    """Return a store's kinds, or None if it holds plain likes."""
    kinds = getattr(store, "_kinds", None)
    return kinds if isinstance(kinds, Kinds) else None


def text_of(key: str) -> str:
    """Return the text of a kind. It comes from a user, so escape it for a page or a terminal."""
    return "" if key == _EMPTY else unescape(key)


def _key_of(stored: object) -> str:
    if type(stored) is int:
        return str(stored)
    text = stored.name if isinstance(stored, Enum) else str(stored)
    # Commas separate inline users and the replies of set.lua, which also takes "?" as a flag.
    return escape(text).replace(",", "%2C").replace("?", "%3F") if text else _EMPTY
