"""The ``fencepost`` command. Each subcommand has its own module."""

import sys
from typing import Any

try:
    from fencepost.cli.main import main
except ModuleNotFoundError as error:
    if (error.name or "").partition(".")[0] not in ("click", "rich"):
        raise

    def main(**options: Any) -> None:  # type: ignore[misc]
        """Name the missing extra. The entry point is installed even without it."""
        sys.exit(
            "fencepost: the command line needs the cli extra; run pip install '.[cli]' in the checkout"
        )


__all__ = ["main"]
