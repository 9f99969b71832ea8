"""The error of a send without a reply says how to repeat it, and that advice works."""

import contextlib

import pytest

from fencepost import OutcomeUnknown
from fencepost.jobs import protocol
from fencepost.wire import failures

ADVICE = r"no answer within.*may still run.*named\(id, remember=.*timeout="


@contextlib.contextmanager
def losing_replies():
    """Let the server run each request to add jobs, and expect the error with the advice."""
    shared = failures.lost("no answer within 2 s")

    def lose(*_):
        raise shared

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(protocol, "verdicts", lose)
        patch.setattr(protocol, "RESENDS", 0)
        with pytest.raises(OutcomeUnknown, match=ADVICE) as caught:
            yield
    assert caught.type is OutcomeUnknown
    assert "job" not in str(shared)


@pytest.mark.parametrize("in_batch", [False, True])
@pytest.mark.parametrize(("remember", "runs"), [(600, 1), (0, 2)], ids=["advice", "control"])
def test_remembered_id_makes_a_send_safe_to_repeat(client, in_batch, remember, runs):
    queue = client.jobs("billing")
    charged = []
    task = queue.job(name="charge")(lambda: charged.append(1)).named("42", remember=remember)
    send = (lambda: queue.add_many([task.message()])) if in_batch else task.send
    with losing_replies():
        send()
    queue.worker().run(burst=True)
    assert len(charged) == 1
    send()
    queue.worker().run(burst=True)
    assert len(charged) == runs


async def test_async_send_has_the_advice(aclient):
    with losing_replies():
        await aclient.jobs("billing").task("charge").send()
