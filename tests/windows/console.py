"""A Python program in a console of its own, so that a test can press Ctrl-C there."""

import signal
import subprocess
import sys
import threading

from support.until import until_sync

ON_WINDOWS = sys.platform == "win32"
TIMEOUT = 200
CTRL_C = """
import ctypes, sys
kernel = ctypes.windll.kernel32
kernel.FreeConsole()
assert kernel.AttachConsole(int(sys.argv[1]))
assert kernel.SetConsoleCtrlHandler(None, True)  # This process ignores the event.
assert kernel.GenerateConsoleCtrlEvent(0, 0)
"""


class Program:
    def __init__(self, arguments, folder, env):
        self.output = ""
        self._process = subprocess.Popen(
            [sys.executable, "-u", *arguments],
            cwd=folder,
            env=env,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            errors="replace",
            creationflags=subprocess.CREATE_NO_WINDOW if ON_WINDOWS else 0,
        )
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self):
        for line in self._process.stdout:
            self.output += line
            print(ascii(line))  # pytest shows this after a failure.

    def wait_for(self, text):
        """Wait until the program has printed ``text``."""
        until_sync(
            lambda: text in self.output or not self._reader.is_alive(),
            timeout=TIMEOUT,
            interval=0.05,
        )
        assert text in self.output, self.output

    def press_ctrl_c(self):
        if not ON_WINDOWS:
            self._process.send_signal(signal.SIGINT)
            return
        command = [sys.executable, "-S", "-c", CTRL_C, str(self._process.pid)]
        subprocess.run(command, input=b"", capture_output=True, check=True)

    def finish(self, status=0):
        """Wait for the program to exit with ``status``, and return its output."""
        self._process.wait(TIMEOUT)
        self._reader.join(TIMEOUT)
        assert self._process.returncode == status, self.output
        return self.output

    def close(self):
        with self._process:
            self._process.kill()
            self._reader.join(TIMEOUT)
