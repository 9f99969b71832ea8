"""The resends of a job outlast a restart, but do not repeat the wait for a silent server."""

import contextlib

import pytest

from fencepost import Client, OutcomeUnknown, Unavailable
from fencepost._core.port import run_sync
from fencepost.jobs import protocol
from fencepost.wire import failures, resp

TIMEOUT = 2.0
BACK_AT = 4.0


class PortInOutage:
    """Loses the first request, and reaches the server again at the simulated time ``BACK_AT``."""

    def __init__(self, port, reason):
        self.port = port
        self.reason = reason
        self.time = 0.0

    def now(self):
        return self.time

    def chance(self):
        return 0.5

    async def sleep(self, seconds):
        self.time += seconds

    async def run(self, call):
        if not self.time:
            self.time = 1.0
            raise failures.lost(self.reason)
        self.time += min(TIMEOUT, call.within)
        if self.time < BACK_AT:
            raise Unavailable("nothing was sent")
        return await self.port.run(call)


@pytest.mark.parametrize("silent", [False, True])
def test_only_silence_shortens_the_resends(server_url, namespace, silent):
    with Client.from_url(server_url, namespace=namespace, timeout=60) as client:
        handle = client.jobs("mail").job(name="note")(lambda: None).send()
        port, queue, job = handle._target()
        io = PortInOutage(port, "no answer within 2 s" if silent else resp.CLOSED_BY_SERVER)
        with pytest.raises(OutcomeUnknown) if silent else contextlib.nullcontext():
            run_sync(protocol.cancel(io, queue, job, False, TIMEOUT))
        assert (io.time < BACK_AT) == silent
