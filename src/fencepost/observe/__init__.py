"""The events that ``Client.observe`` delivers.

Every event is a frozen dataclass. A listener runs in the thread or event loop where the event
occurs, so it must return quickly. If a listener raises, the exception is logged once per event type.
"""

from fencepost.observe.base import *  # noqa: F403
from fencepost.observe.cache import *  # noqa: F403
from fencepost.observe.connections import *  # noqa: F403
from fencepost.observe.hotkeys import *  # noqa: F403
from fencepost.observe.jobs import *  # noqa: F403
from fencepost.observe.likes import *  # noqa: F403
from fencepost.observe.locks import *  # noqa: F403
