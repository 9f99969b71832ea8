"""Give the tests as many open files on macOS as Linux does. A Mac's shell allows only 256."""

import sys

USUAL_LIMIT = 1024


def pytest_configure():
    if sys.platform == "darwin":
        import resource

        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, min(USUAL_LIMIT, hard)), hard))
