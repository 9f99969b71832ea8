"""What ``get_or_set`` needs to know about a caller that waits for another's load."""

from abc import abstractmethod

from fencepost.cache.views.view import SourceView


class WaiterView(SourceView):
    """A view that also reports what its caller holds. It is for internal use.

    Attributes:
        is_connected: Whether the caller had an open connection.
        writing: Whether the caller was in a transaction that had written.
    """

    is_connected: bool
    writing: bool

    @abstractmethod
    def blocks_loaders(self) -> bool:
        """Return whether other loads of the key may be waiting for the caller. It may query."""
