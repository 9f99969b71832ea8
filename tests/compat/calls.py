"""The other end of ``processes.py``. It also runs on the last release."""

import json
import sys

import msgspec


def answer_calls(site):
    """Call a method of ``site`` for each JSON line of the input, and print the outcome."""
    for line in sys.stdin:
        name, arguments, keywords = json.loads(line)
        try:
            reply = {"result": getattr(site, name)(*arguments, **keywords)}
        except Exception as error:
            reply = {"error": f"{type(error).__name__}: {error}"}
        print(msgspec.json.encode(reply).decode(), flush=True)
