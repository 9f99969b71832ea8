"""The ``fencepost`` command. Each subcommand has its own module."""

import sys
from typing import Any, Final

# All that a command needs, so that one installation is enough.
_EXTRAS: Final = {
    "dashboard": "cli,dashboard",
    "db": "cli,sql",
    "explore": "cli,embedded",
    "lab": "cli,embedded,sql",
    "likes": "cli,sql",
    "serve": "serve",
}

try:
    from fencepost.cli.main import main
except ModuleNotFoundError as error:
    if (error.name or "").partition(".")[0] not in ("click", "rich"):
        raise

    def main(**options: Any) -> None:  # type: ignore[misc]
        """Name the missing extra. The entry point is installed even without it."""
        command = sys.argv[1] if len(sys.argv) > 1 else ""
        extras = _EXTRAS.get(command, "cli")
        sys.exit(f"fencepost: this command needs more packages; install fencepost[{extras}]")


__all__ = ["main"]
