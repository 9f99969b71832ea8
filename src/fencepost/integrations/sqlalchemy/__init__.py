"""Invalidate cache entries when a transaction commits. This package needs the ``sql`` extra."""

from fencepost.integrations.sqlalchemy._session import invalidate_on_commit

__all__ = ["invalidate_on_commit"]
