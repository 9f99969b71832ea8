"""Logging for commands that run until they are stopped."""

from __future__ import annotations

import logging

from fencepost._core.text import printable


class _TerminalFormatter(logging.Formatter):
    """Escapes control characters, and indents extra lines so that they cannot pass as records."""

    def format(self, record: logging.LogRecord) -> str:
        return "\n  ".join(map(printable, super().format(record).split("\n")))


def log_to_stderr() -> None:
    """Log warnings, recoveries and failed job attempts to standard error.

    An application's own logging configuration takes precedence.
    """
    handler = logging.StreamHandler()
    handler.setFormatter(_TerminalFormatter("%(asctime)s %(levelname)s %(name)s: %(message)s"))
    logging.basicConfig(level=logging.WARNING, handlers=[handler])
    logger = logging.getLogger("fencepost")
    logger.setLevel(logger.level or logging.INFO)
