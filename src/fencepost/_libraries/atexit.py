"""The private function of ``atexit``."""

import atexit


def run_exit_hooks() -> None:
    """Run the exit hooks of a process that will end without a normal exit."""
    atexit._run_exitfuncs()  # noqa: SLF001
