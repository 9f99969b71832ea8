"""Runs each ``manage.py`` command in a forked process, so that libraries are imported only once.

A line of input describes a command. The reply is its exit code, or its pid if it is a server.
"""

import gc
import json
import os
import runpy
import sys
from importlib import import_module

LIBRARIES = (
    "alembic.runtime.migration",
    "django.contrib.admin",
    "django.core.management.commands.migrate",
    "django.test",
    "fencepost.integrations.django.likes",
    "rest_framework.compat",
    "sqlalchemy.dialects.sqlite",
)


def run(command):
    os.environ.update(command["env"])
    os.dup2(os.open("input", os.O_RDONLY), 0)
    if not command["is_server"]:
        os.dup2(os.open("output", os.O_WRONLY | os.O_CREAT | os.O_TRUNC), 2)
    os.dup2(2, 1)
    sys.path[0] = os.getcwd()
    sys.argv = ["manage.py", *command["args"]]
    runpy.run_path("manage.py", run_name="__main__")
    sys.exit()


if __name__ == "__main__":
    for library in LIBRARIES:
        import_module(library)
    gc.freeze()
    for line in sys.stdin:
        command = json.loads(line)
        pid = os.fork()
        if not pid:
            run(command)
        reply = pid if command["is_server"] else os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        os.write(1, b"%d\n" % reply)
