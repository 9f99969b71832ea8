"""Pickles that only a holder of ``SECRET_KEY`` can read or forge.

A sealed value is a Fernet token of a compressed pickle.
"""

import base64
import io
import pickle
import zlib
from types import FunctionType
from typing import Any

from cryptography.fernet import Fernet, InvalidToken, MultiFernet
from django.conf import settings
from django.core.mail.backends.base import BaseEmailBackend
from django.core.signing import BadSignature
from django.utils.crypto import salted_hmac
from django.utils.functional import Promise
from django.views.decorators.debug import sensitive_variables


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
    return _fernet().encrypt(zlib.compress(_dumps(value))).decode()


@sensitive_variables()  # type: ignore[untyped-decorator]
def unseal(sealed: str) -> Any:
    """Return a sealed value. Nothing is decrypted or unpickled before its signature is verified."""
    try:
        # An error report can show local variables, so none holds the decrypted bytes.
        return pickle.loads(zlib.decompress(_fernet().decrypt(sealed)))  # noqa: S301
    except InvalidToken:
        raise BadSignature(
            "the mail was not signed with this worker's SECRET_KEY; if you have changed that key, add "
            "the earlier one to SECRET_KEY_FALLBACKS. Otherwise check who can write to Redis"
        ) from None


def _fernet() -> MultiFernet:
    secrets = (settings.SECRET_KEY, *settings.SECRET_KEY_FALLBACKS)
    keys = (salted_hmac("fencepost.mail", "", each, algorithm="sha256") for each in secrets)
    return MultiFernet(Fernet(base64.urlsafe_b64encode(key.digest())) for key in keys)
