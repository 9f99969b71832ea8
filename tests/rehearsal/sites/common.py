"""What all sites share: their configuration, actions, log and external services."""

import asyncio
import inspect
import json
import logging
import os
import sys
import time
from pathlib import Path

import fencepost
from fencepost import OutcomeUnknown, Overloaded, Unavailable, UnknownItem

CONFIG = json.loads(os.environ["REHEARSAL"])
FOLDER = Path(CONFIG["folder"])
TIMEOUT = CONFIG["timeout"]
SHARDS = 2  # The default number would multiply the CPU time of flushes and polls.
ACTIONS = {}


def action(function):
    """Offer a function at ``POST /name`` and in the site's console."""
    ACTIONS[function.__name__] = function
    return function


@action
def source():
    return str(Path(fencepost.__file__).parents[1])


def error_answer(error):
    """Handle errors as the manual advises."""
    if isinstance(error, Unavailable | OutcomeUnknown | Overloaded):
        return {"error": "503"}
    if isinstance(error, UnknownItem):
        return {"error": "404"}
    logging.getLogger("site").error("The request failed", exc_info=error)
    # Timing decides whether a connection is reset or closed.
    kind = ConnectionError if type(error) is ConnectionResetError else type(error)
    return {"error": f"500 {kind.__name__}"}


def answer(name, arguments):
    try:
        return {"value": ACTIONS[name](*arguments)}
    except Exception as error:
        return error_answer(error)


async def async_answer(name, arguments):
    try:
        value = ACTIONS[name](*arguments)
        return {"value": await value if inspect.isawaitable(value) else value}
    except Exception as error:
        return error_answer(error)


def console():
    """Run one action per line of input, and return without closing anything."""
    for line in sys.stdin:
        print(json.dumps(answer(*json.loads(line))), flush=True)


async def async_console():
    while line := await asyncio.to_thread(sys.stdin.readline):
        print(json.dumps(await async_answer(*json.loads(line))), flush=True)


def vote_answer(status, kinds):
    """Return the ups, the downs and the user's choices. ``kinds`` maps each choice to its kind."""
    mine = [choice for choice, kind in kinds.items() if kind in status.mine]
    return [status.counts[kinds["up"]], status.counts[kinds["down"]], *mine]


def append(name, *fields):
    with (FOLDER / name).open("ab", buffering=0) as file:
        file.write(json.dumps(fields).encode() + b"\n")


def service_state(service):
    try:
        return (FOLDER / f"{service}.state").read_text()
    except FileNotFoundError:
        return ""


def call_service(service, post):
    """Record a side effect on an external service, which a scenario can make slow or broken."""
    state = service_state(service)
    append("effects", f"{service} refused" if state == "down" else service, post)
    if state == "down":
        raise RuntimeError(f"the {service} service is down")
    if state == "slow":
        time.sleep(11)
    while service_state(service) == "hanging":
        time.sleep(0.1)


def index_title(post, title):
    call_service("index of a paid post" if title == "Paid" else "index of an unpaid post", post)
    call_service("index", post)


def update_search_index(post):
    """Call a service from a flush. Flushes may repeat, so only calls in a bad state are counted."""
    if service_state("search"):
        call_service("search", post)


class LogFile(logging.Handler):
    def emit(self, record):
        append("log", record.levelno, record.name, time.strftime("%X"), self.format(record))


logging.getLogger().addHandler(LogFile(logging.WARNING))
logging.captureWarnings(True)
