"""Keep caches and likes in step with a session's commits. This package needs the ``sql`` extra.

``_session`` tracks invalidations. ``_tracking`` has the options of ``likes.following``.
"""

from fencepost import _lazy
from fencepost.integrations.sqlalchemy._session import invalidate_on_commit
lazy from fencepost.integrations.sqlalchemy._tracking import track_changes, track_deletions

__all__ = ["invalidate_on_commit", "track_changes", "track_deletions"]
_lazy.export(globals())  # An application that only caches need not import likes.
