"""The standard classes of dates, also while a test has frozen time.

freezegun replaces ``datetime.date`` and ``datetime.datetime`` with subclasses, in every module that
has them as attributes. A table that is built meanwhile would keep those subclasses for good.
"""

import datetime as dt
from importlib import import_module
from typing import Any, Final

_compiled: Final = import_module("_datetime")  # mock.patch("datetime.date") does not reach it.


def _unpatched(cls: type) -> Any:
    return next(base for base in cls.__mro__ if base.__module__ == "datetime")


class Standard:
    """Holds the classes where freezegun does not look. Use them to test for an exact type."""

    date: Final[type[dt.date]] = _unpatched(_compiled.date)
    datetime: Final[type[dt.datetime]] = _unpatched(_compiled.datetime)


def replaced_class(cls: Any) -> Any:
    """Return the standard class that ``cls`` replaces, or None.

    Unlike a subclass such as pendulum's, a replacement has a metaclass that accepts the instances of
    its base.
    """
    if type(cls) is type or not (isinstance(cls, type) and issubclass(cls, Standard.date)):
        return None
    base = _unpatched(cls)
    return base if issubclass(base, cls) else None
