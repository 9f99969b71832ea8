"""Pickles that only a holder of ``SECRET_KEY`` can read or forge.

A sealed value is Base64 of a random nonce and a compressed, encrypted pickle, which Django's ``Signer``
then signs. The standard library has no cipher, so the key stream is SHAKE-256 of a key that is derived
from the secret and the nonce.
"""

from __future__ import annotations

import base64
import contextlib
import hashlib
import io
import pickle
import secrets
import zlib
from types import FunctionType
from typing import Any, Final

from django.conf import settings
from django.core.mail.backends.base import BaseEmailBackend
from django.core.signing import BadSignature, Signer
from django.utils.crypto import salted_hmac
from django.utils.functional import Promise
from django.views.decorators.debug import sensitive_variables

_NONCE_BYTES: Final = 16


class _Pickler(pickle.Pickler):
    def reducer_override(self, value: object) -> Any:
        if isinstance(value, Promise):  # Its function may depend on the request.
            return str, (str(value),)
        if isinstance(value, BaseEmailBackend):  # A mail keeps its connection, which has a lock.
            return type(None), ()
        if isinstance(value, type | FunctionType) and value.__module__ == "__main__":
            raise pickle.PicklingError(f"a worker cannot import {value.__qualname__} from __main__")
        return NotImplemented


def _dumps(value: object) -> bytes:
    _Pickler(buffer := io.BytesIO(), protocol=5).dump(value)
    return buffer.getvalue()


def snapshot[T](value: T) -> T:
    """Return the copy of a value that a worker would get."""
    copy: T = pickle.loads(_dumps(value))  # noqa: S301 (the bytes have not left this process)
    return copy


def seal(value: object) -> str:
    """Return a value as encrypted and signed text."""
    nonce = secrets.token_bytes(_NONCE_BYTES)
    data = _apply_key_stream(settings.SECRET_KEY, nonce, zlib.compress(_dumps(value)))
    return str(_signer(settings.SECRET_KEY).sign(base64.b64encode(nonce + data).decode()))


@sensitive_variables()  # type: ignore[untyped-decorator]
def unseal(sealed: str) -> Any:
    """Return a sealed value. Nothing is decoded before its signature has been verified."""
    for secret in (settings.SECRET_KEY, *settings.SECRET_KEY_FALLBACKS):
        with contextlib.suppress(BadSignature):
            data = base64.b64decode(_signer(secret).unsign(sealed))
            nonce, data = data[:_NONCE_BYTES], data[_NONCE_BYTES:]
            # An error report can show local variables, so none holds the decrypted bytes.
            return pickle.loads(zlib.decompress(_apply_key_stream(secret, nonce, data)))  # noqa: S301
    raise BadSignature(
        "the mail was not signed with this worker's SECRET_KEY; if you have changed that key, add "
        "the earlier one to SECRET_KEY_FALLBACKS. Otherwise check who can write to Redis"
    )


def _signer(secret: str) -> Any:
    return Signer(key=secret, salt="fencepost.mail.signature", algorithm="sha256", fallback_keys=[])


def _apply_key_stream(secret: str, nonce: bytes, data: bytes) -> bytes:
    key = salted_hmac("fencepost.mail.encryption", nonce, secret, algorithm="sha256").digest()
    stream = hashlib.shake_256(key).digest(len(data))
    return (int.from_bytes(data) ^ int.from_bytes(stream)).to_bytes(len(data))
