"""Runs one program on the last release and on this source, and forwards method calls to each."""

import contextlib
import json
import os
import subprocess
import sys
from types import SimpleNamespace

from support.process import TESTS, bytecode
from support.releases import PREVIOUS_RELEASE, ROOT, release_tree


class CallFailed(Exception):
    """A call raised an error in another process."""


class Process:
    def __init__(self, module, tree):
        path = os.pathsep.join([str(tree / "src"), str(TESTS)])
        env = os.environ | bytecode() | {"PYTHONPATH": path}
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        self.child = subprocess.Popen([sys.executable, "-m", module], env=env, **pipes)

    def __getattr__(self, name):
        def call(*arguments, **keywords):
            print(json.dumps([name, arguments, keywords]), file=self.child.stdin, flush=True)
            reply = json.loads(self.child.stdout.readline())
            if "error" in reply:
                raise CallFailed(reply["error"])
            return reply["result"]

        return call


@contextlib.contextmanager
def started(module):
    """Yield the processes ``old`` and ``new`` of a module that calls ``answer_calls``."""
    old, new = Process(module, release_tree(PREVIOUS_RELEASE)), Process(module, ROOT)
    try:
        yield SimpleNamespace(old=old, new=new)
    finally:
        for process in (old, new):
            process.child.kill()
            process.child.communicate()
