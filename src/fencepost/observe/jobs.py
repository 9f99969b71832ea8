"""Events of job queues."""

from __future__ import annotations

__all__: list[str] = []
