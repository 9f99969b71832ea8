"""Give server failures the classes of ``errors.py``. Only a failure pays for importing redis-py."""

import contextlib
import sys
from collections.abc import Iterator

from django.core.signals import request_finished

from fencepost import _lazy
from fencepost.errors import FencepostError

_ERRORS = "fencepost.integrations.django.errors"


def prepare(**_: object) -> None:
    """Import the classes now if the application may catch them, because a later import can fail."""
    if "redis" in sys.modules and _ERRORS not in sys.modules:
        with contextlib.suppress(ImportError, OSError):
            _lazy.load(_ERRORS)


# Django imports the views during the first request, when the clients may already exist.
request_finished.connect(prepare)


def translate(error: FencepostError, timed_out: bool = False) -> FencepostError:
    """Give a server failure the matching redis-py class as well, and return it."""
    try:
        errors = _lazy.load(_ERRORS)
    except Exception:  # An import can fail at exit, or without a free file descriptor.
        return error
    translated: FencepostError = errors.translate(error, timed_out)
    return translated


@contextlib.contextmanager
def translating() -> Iterator[None]:
    """Translate the server failures of a block or a function."""
    try:
        yield
    except FencepostError as error:
        raise translate(error) from error.__cause__
