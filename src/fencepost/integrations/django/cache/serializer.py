"""Signed pickles, because Django's cache must accept any picklable object.

A stored value is either a decimal integer, which the server can increment, or ``P``, an HMAC-SHA256
and a pickle. The signature covers the Redis key too, so a value cannot be copied to another key.
Someone who can write to the server but lacks ``SECRET_KEY`` therefore cannot run code. They can
still read and delete values, store integers, and restore an earlier value of the same key.
"""

from __future__ import annotations

import functools
import hmac
import pickle
import re
from typing import Any, Final

from django.conf import settings
from django.core.signals import setting_changed
from django.utils.crypto import salted_hmac

_PICKLE: Final = b"P"
_PICKLE_PROTOCOL: Final = 5
_SIGNATURE: Final = slice(1, 33)
_PICKLE_DATA: Final = slice(33, None)
_INTEGER: Final = re.compile(rb"-?\d{1,19}")
_INT64: Final = range(-(2**63), 2**63)


def is_counter(value: object) -> bool:
    """Return whether the server can do arithmetic on a value. Subclasses would lose their type."""
    return type(value) is int and value in _INT64


def dumps(key: str, value: Any) -> bytes:
    """Return the bytes to store under a Redis key."""
    if is_counter(value):
        return b"%d" % value
    data = pickle.dumps(value, _PICKLE_PROTOCOL)
    return _PICKLE + _sign(_signers()[0], key, data) + data


def is_valid(key: str, stored: bytes | None) -> bool:
    """Return whether the bytes are an integer, or a pickle that was signed for this key."""
    if stored is None:
        return False
    if not stored.startswith(_PICKLE):
        return _INTEGER.fullmatch(stored) is not None
    signature, data = stored[_SIGNATURE], memoryview(stored)[_PICKLE_DATA]
    for signer in _signers():  # noqa: SIM110 (a generator would slow down every hit)
        if hmac.compare_digest(signature, _sign(signer, key, data)):
            return True
    return False


def loads(key: str, stored: bytes | None, default: Any = None) -> Any:
    """Return the stored value, or ``default`` if the bytes are absent or not valid."""
    if stored is None or not is_valid(key, stored):
        return default
    if stored.startswith(_PICKLE):
        return pickle.loads(memoryview(stored)[_PICKLE_DATA])  # noqa: S301 (verified above)
    return int(stored)


def _sign(signer: hmac.HMAC, key: str, data: bytes | memoryview) -> bytes:
    mac = signer.copy()
    mac.update(key.encode() + b"\xff")  # UTF-8 never contains the separator.
    mac.update(data)
    return mac.digest()


@functools.cache
def _signers() -> list[hmac.HMAC]:
    """Return a keyed HMAC for ``SECRET_KEY``, followed by one for each fallback."""
    return [
        salted_hmac("fencepost.django.cache", b"", secret, algorithm="sha256")
        for secret in (settings.SECRET_KEY, *settings.SECRET_KEY_FALLBACKS)
    ]


def _reset_signers(setting: str, **_: object) -> None:
    if setting.startswith("SECRET_KEY"):
        _signers.cache_clear()


setting_changed.connect(_reset_signers)
