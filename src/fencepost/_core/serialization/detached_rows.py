"""Refuse an edit of a rebuilt row that no commit would save. This module imports SQLAlchemy.

Attaching the row to a session is no remedy, because later queries of that session would then return
the cached columns. Only a rebuilt row gets this state, so other rows pay nothing.
"""

from __future__ import annotations

from typing import Any

from sqlalchemy.orm import InstanceState

from fencepost._core import undocumented
from fencepost.errors import Refused


class RebuiltState(InstanceState[Any]):
    """The state of a saved row that has come from a cache or a job."""

    __slots__ = ()

    def _modified_event(self, dict_: Any, attr: Any, *args: Any, **kwargs: Any) -> None:
        if self.detached and attr is not None and not undocumented.is_mirrored(dict_.get(attr.key)):
            raise Refused(
                f"{self.class_.__name__}.{attr.key} cannot be changed, because the row is a copy "
                "from a cache or a job, which no commit saves; if the change must be saved, get "
                "the row with session.get(), and change that. Otherwise build another object from it"
            )
        super()._modified_event(dict_, attr, *args, **kwargs)

    def __reduce_ex__(self, protocol: Any) -> Any:
        """Keep this class out of the application's pickles."""
        return object.__new__, (InstanceState,), self.__getstate__()
