"""Django support: a cache backend, a task backend, a transactional outbox and likes.

The modules ``tasks``, ``outbox`` and ``likes`` have further dependencies and are imported separately.
"""

from fencepost.integrations.django.cache.backend import FencepostCache
from fencepost.integrations.django.cache.raw import get_redis_connection
from fencepost.integrations.django.cache.transition import TransitionCache
from fencepost.integrations.django.clients import get_async_client, get_client

__all__ = [
    "FencepostCache",
    "TransitionCache",
    "get_async_client",
    "get_client",
    "get_redis_connection",
]
