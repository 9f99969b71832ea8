"""Represent URLs, IP addresses and named email addresses in a key."""

from __future__ import annotations

import contextlib
import functools
import hashlib
from collections.abc import Iterable
from typing import Any, Final

_MODULES: Final = ("ipaddress", "pydantic.networks", "pydantic_core._pydantic_core")


def address_text(value: Any) -> str | None:
    """Return the text that identifies an address, or else None."""
    cls: type = type(value)
    base = _library_class(cls)  # A subclass may print only a part of the address.
    if base is None:
        return None
    if base.__module__ == "ipaddress":
        return f"ipaddress.{base.__name__}.{base.__str__(value)}"
    if hasattr(base, "unicode_string"):
        # Keys appear in logs, and any part of a URL can be a password or a token.
        return f"url.{hashlib.sha256(base.__str__(value).encode()).hexdigest()[:32]}"
    if base.__name__ == "NameEmail":
        return f"NameEmail.{(value.name, value.email)!a}"
    return None


def parse_addresses(text: str, classes: Iterable[type]) -> list[Any]:
    """Return the URLs and IP addresses of ``classes`` that ``text`` stands for."""
    addresses = []
    for cls in filter(_library_class, classes):
        with contextlib.suppress(ValueError, TypeError):
            addresses.append(cls(text))
    return [address for address in addresses if address_text(address) is not None]


@functools.lru_cache(maxsize=1024)
def _library_class(cls: type) -> Any:
    """Return the class, or its nearest base, that a library of addresses defines, or else None."""
    return next((base for base in cls.__mro__ if base.__module__ in _MODULES), None)
