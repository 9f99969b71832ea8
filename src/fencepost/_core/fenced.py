"""The interface of a fencing token's holder, and the error for an outdated token."""

from typing import Protocol

from fencepost.errors import FenceRefused


class Fenced(Protocol):
    """A lease, or any object that carries a lease's ``fence`` and ``token``."""

    @property
    def fence(self) -> int:
        """The fencing token, which is greater than that of every earlier holder."""

    @property
    def token(self) -> str:
        """The random identifier of the acquisition."""


def refusal(what: str, fence: int) -> FenceRefused:
    """Return the error for a write that a resource rejected because it has seen ``fence``."""
    return FenceRefused(
        f"{what} was refused because a newer holder (fence {fence}) has already written. "
        "Nothing was changed",
        fence=fence,
    )
