"""Keep caches and likes in step with a session's commits. This package needs the ``sql`` extra.

``_session`` tracks invalidations. ``_tracking`` has the options of ``likes.following``.
"""

from typing import TYPE_CHECKING, Any

from fencepost import _lazy
from fencepost.integrations.sqlalchemy._session import invalidate_on_commit

if TYPE_CHECKING:
    from fencepost.integrations.sqlalchemy._tracking import track_changes, track_deletions

__all__ = ["invalidate_on_commit", "track_changes", "track_deletions"]
_LAZY = {"track_changes": f"{__name__}._tracking", "track_deletions": f"{__name__}._tracking"}

if not TYPE_CHECKING:  # A type checker would take this function to mean that every name exists.

    def __getattr__(name: str) -> Any:
        # An application that only caches need not import likes.
        return _lazy.attribute(__name__, name, _LAZY)
