"""fencepost's chains, with its defaults. ``send`` returns when the chain has ended."""

from benches.job_apps import PARTS, STEPS, TIMEOUT, check_chain, increment, total, url
from fencepost import Client
from fencepost.jobs import PREVIOUS

queue = Client.from_url(url()).jobs("default")
step = queue.job()(increment)
last = queue.job()(total)


def send(kind: str, id: int) -> None:
    if kind == "parts":
        stages = [[step.message(n) for n in range(PARTS)], last.message(PREVIOUS)]
    else:
        stages = [step.message(0), *(step.message(PREVIOUS) for _ in range(STEPS - 1))]
    check_chain(kind, queue.chain.send(*stages).result(wait=TIMEOUT))
