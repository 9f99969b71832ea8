"""Create a journal's ``Owner``. SQLAlchemy is imported only if the application already uses it."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import Any

from fencepost.journal.owner import Owner
from fencepost.journal.presence import Presence
from fencepost.journal.protocol import Shard


def owner_of(shards: Sequence[Shard], client: Any) -> Owner:
    """Return the check for a journal. It does nothing unless the store has an SQLAlchemy engine."""
    engine, identify = getattr(shards[0].store, "engine", None), None
    if engine is not None and "sqlalchemy" in sys.modules:
        from fencepost.sql.identity import identifier

        identify = identifier(engine, client.location)
    return Owner(shards, identify, Presence(client))
