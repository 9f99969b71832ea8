"""The events that ``Client.observe`` delivers.

Every event is a frozen dataclass. A listener runs in the thread or event loop where the event
occurs, so it must return quickly. If a listener raises, the exception is logged once per event type.

``base`` delivers the events of ``cache``, ``likes``, ``jobs``, ``locks``, ``hotkeys`` and
``connections``. ``components`` lets monitoring code find the objects that use a client.
"""

from typing import TYPE_CHECKING

from fencepost import _lazy
from fencepost.observe.base import *  # noqa: F403

if TYPE_CHECKING:
    from fencepost.observe.cache import *  # noqa: F403
    from fencepost.observe.connections import *  # noqa: F403
    from fencepost.observe.hotkeys import *  # noqa: F403
    from fencepost.observe.jobs import *  # noqa: F403
    from fencepost.observe.likes import *  # noqa: F403
    from fencepost.observe.locks import *  # noqa: F403
else:
    # Dataclasses are slow to build. The modules that most programs need come first.
    _MODULES = ("base", "connections", "locks", "cache", "hotkeys", "jobs", "likes")

    def __getattr__(name: str) -> object:
        modules = (_lazy.load(f"{__name__}.{module}") for module in _MODULES)
        if name == "__all__":
            return [export for module in modules for export in module.__all__]
        if name in _MODULES or name.startswith("_"):
            return _lazy.submodule(__name__, name)
        for module in modules:
            if name in module.__all__:
                return globals().setdefault(name, getattr(module, name))
        return _lazy.submodule(__name__, name)

    def __dir__() -> list[str]:
        return sorted({*__getattr__("__all__"), *globals()})
