"""Django support: a cache backend, a task backend, a transactional outbox, guards and likes.

The modules ``tasks``, ``outbox``, ``guards`` and ``likes`` have further dependencies and are imported
separately.

``mail`` is an email backend. ``dashboard`` and ``schedules`` are optional apps with pages in the admin.

Django loads ``apps``, ``checks``, ``cache``, ``models``, ``fields`` and ``management``. A worker's
children run ``worker_child``. ``orm`` describes like models, ``receivers`` follows their writes,
and ``db`` follows connections. ``clients``, ``locations`` and ``tenants`` read the settings.
``outages``, ``translation`` and ``errors`` handle server failures. ``like_signals`` is the path of
``LikeQuerySet`` in migrations and pickles.
"""

from typing import TYPE_CHECKING

import django
from django.core.exceptions import ImproperlyConfigured

if django.VERSION < (5, 2):  # The modules below may not even import there.
    raise ImproperlyConfigured(
        f"fencepost's Django integration needs Django 5.2 or newer, got {django.get_version()}; "
        "upgrade Django. Until then, use fencepost.Client, which works beside this version"
    )

from fencepost import _lazy
from fencepost.integrations.django.cache.backend import FencepostCache
from fencepost.integrations.django.clients import get_async_client, get_client
from fencepost.integrations.django.db import transactions as _transactions
lazy from fencepost.integrations.django.cache.raw import get_redis_connection
lazy from fencepost.integrations.django.cache.transition import TransitionCache

if TYPE_CHECKING:
    # translation.py imports this by name, which PyInstaller cannot follow.
    import fencepost.integrations.django.errors  # noqa: F401


__all__ = [
    "FencepostCache",
    "TransitionCache",
    "get_async_client",
    "get_client",
    "get_redis_connection",
]
_lazy.import_now(_transactions)  # It must see a transaction begin before any cache is used.
_lazy.export(globals())
