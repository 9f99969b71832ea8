"""Background threads share one connection, and greenlets do not block each other."""

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from fencepost import Client
from fencepost._core import commands
from support.until import until_sync


@pytest.mark.parametrize("shared", [True, False], ids=["shared", "control"])
def test_concurrent_calls_use_one_connection(proxy, shared):
    def echo(number):
        within = 100 if shared else 100 + number
        return client._health.run_in_thread([commands.raw("ECHO", number)] * 2, within)

    def queued():
        return sum(len(group._queue) for group in client._health._pipelines.values())

    with Client.from_url(proxy.url, timeout=600) as client, ThreadPoolExecutor(8) as threads:
        proxy.hold("request")
        replies = []
        for number in range(8):
            replies.append(threads.submit(echo, number))
            until_sync(
                lambda: (
                    proxy.open == len(replies)
                    or (shared and proxy.open and queued() == len(replies) - 1)
                )
            )
        opened = proxy.open
        proxy.release("request")
        assert [each.result() for each in replies] == [[b"%d" % n] * 2 for n in range(8)]
        assert opened == (1 if shared else 8)
        proxy.wait(lambda: proxy.open == 0)


def test_fanout_lets_other_greenlets_run_if_simple_queue_is_not_patched():
    pytest.importorskip("gevent")
    program = """
from gevent import monkey
monkey.patch_all(queue=False)
import threading
from fencepost.wire.fanout import _SyncRound

round_ = _SyncRound(["call"], lambda answers: answers[0] == "reply", None)
threading.Timer(0.1, round_.deliver, [0, "reply"]).start()
round_.wait()
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=120)
