"""The registry through which monitoring code finds the objects that use a client."""

import weakref
from collections.abc import Callable, Iterator


class Components:
    """The caches, write-behind writers, like caches, queues, workers and relays of one client.

    The registry does not keep its members alive. Any thread may iterate over it.
    """

    def __init__(self) -> None:
        self._members = weakref.WeakValueDictionary[int, object]()
        self._listeners: list[Callable[[object], None]] = []

    def add(self, component: object) -> None:
        """Register a fully constructed object."""
        self._members[id(component)] = component
        for listener in self._listeners:
            listener(component)

    def watch(self, listener: Callable[[object], None]) -> None:
        """Call ``listener`` with each current and future member.

        It may be called twice for a member that another thread adds at the same time.
        """
        self._listeners.append(listener)
        for component in self:
            listener(component)

    def __iter__(self) -> Iterator[object]:
        members = [reference() for reference in self._members.valuerefs()]
        return (member for member in members if member is not None)
