"""The manual's Sentry recipe. It runs in a subprocess, because Sentry patches the standard library."""

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

GUIDE = Path(__file__).parents[2] / "docs" / "observability.md"
PROGRAM = """
import contextlib, json, sys
import sentry_sdk
from sentry_sdk.transport import Transport
from fencepost import Client

events = []

class InMemory(Transport):
    def capture_envelope(self, envelope):
        if event := envelope.get_event():
            message = event["exception"]["values"][-1]["value"]
            events.append([message, event.get("user", {}).get("id"), event.get("tags", {}).get("plan")])

sentry_sdk.init("http://key@127.0.0.1/1", transport=InMemory, auto_enabling_integrations=False)

def fail(name):
    if name == "first":
        sentry_sdk.set_user({"id": "7"})
        sentry_sdk.set_tag("plan", "gold")
    raise ValueError(name)

async def fail_async(name):
    fail(name)

url, namespace, recipe = sys.argv[1:]
with Client.from_url(url, namespace=namespace) as client:
    queue = client.jobs("q")
    exec(recipe)
    for handler in (fail, fail_async):
        task = queue.job(retries=0)(handler)
        task.send("first")
        task.send("second")
    queue.worker(concurrency=1).run(burst=True)
print(json.dumps(events))
"""


@pytest.mark.parametrize("isolated", [True, False], ids=["recipe", "control"])
def test_user_and_tags_stay_with_their_job(server_url, namespace, isolated):
    [recipe] = re.findall(r"```py\n(import sentry_sdk.*?)```", GUIDE.read_text(), re.DOTALL)
    if not isolated:
        shared = "contextlib.nullcontext(sentry_sdk.get_isolation_scope())"
        recipe = recipe.replace("sentry_sdk.isolation_scope()", shared)
    command = [sys.executable, "-c", PROGRAM, server_url, namespace, recipe]
    events = json.loads(subprocess.check_output(command))
    assert events.count(["first", "7", "gold"]) >= 2
    second = {(user, plan) for message, user, plan in events if message == "second"}
    assert second == {(None, None) if isolated else ("7", "gold")}
