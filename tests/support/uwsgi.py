"""Find a uWSGI that can run this virtual environment."""

import functools
import shutil
import subprocess
import sys

UWSGI = f"uwsgi_python3{sys.version_info.minor}"


@functools.cache
def has_matching_uwsgi():
    """Return whether uWSGI embeds this build of Python.

    Another build of the same version, such as pyenv's, has other built-in modules.
    """
    if shutil.which(UWSGI) is None:
        return False
    command = [UWSGI, f"--virtualenv={sys.prefix}", f"--pyrun={__file__}"]
    result = subprocess.run(command, capture_output=True, text=True, timeout=60)
    return sys.version in result.stderr.splitlines()  # uWSGI sends all output to its log.


if __name__ == "__main__":
    print(sys.version, flush=True)
