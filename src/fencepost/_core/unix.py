"""The error for Windows, which lacks the clocks, polls and fork hooks that the features use.

Only the modules that cannot load there raise it. Pytest imports ``fencepost`` and its plugin in every
project that has them installed, so those must load everywhere.
"""

import sys


def require_unix() -> None:
    """Raise ``ImportError`` on Windows."""
    if sys.platform == "win32":
        raise ImportError(
            "fencepost needs Linux or macOS; on Windows, run your program in WSL (wsl --install)"
        )
