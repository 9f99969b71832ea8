"""Discovery follows the sentinel with the newest configuration, and does not wait for a slow one."""

import subprocess
import sys
import threading

import pytest

from fencepost import Unavailable
from fencepost._core import uwsgi
from fencepost.wire import sentinel
from fencepost.wire.config import parse_endpoint
from support.until import until_sync

from .features import LONG


def view(primary, epoch, flags="master"):
    return {"ip": primary, "port": "6379", "config-epoch": str(epoch), "flags": flags}


OLD = view("old", 1)
NEW = view("new", 2)


class Watched:
    """An endpoint whose sentinels a, b and c answer from ``views``. Those in ``slow`` wait."""

    def __init__(self):
        self.views = {}
        self.slow = set()
        self.asked = []
        self.released = threading.Event()
        self.endpoint = parse_endpoint("redis+sentinel://a,b,c/main")
        self.endpoint._query = self._query
        self.endpoint._subscribers.clear()

    def _query(self, address, _timeout):
        self.asked.append(address.host)
        if address.host in self.slow:
            self.released.wait()
        if address.host not in self.views:
            raise Unavailable("no answer")
        return self.views[address.host]

    def connect(self, **views):
        self.views = views
        return Connection(self.endpoint())


class Connection:
    def __init__(self, address):
        self.host = address.host
        self.server = str(address)
        self.lost = ""
        address.opened(self)

    def interrupt(self, reason):
        self.lost = reason


@pytest.fixture
def watched(monkeypatch):
    monkeypatch.setattr(sentinel, "_TIMEOUT", LONG)
    monkeypatch.setattr(sentinel, "_SHORT_WAIT", LONG)
    watched = Watched()
    yield watched
    watched.released.set()


@pytest.fixture
def in_turn(monkeypatch):
    """Ask as a process without threads does, which fixes the order of the answers."""
    monkeypatch.setattr(uwsgi, "is_loading", lambda: True)


def test_highest_epoch_wins(watched):
    assert watched.connect(a=OLD, b=NEW).host == "new"


def test_control_first_sentinel_wins_without_epochs(watched):
    assert watched.connect(a=OLD, b=view("new", 1)).host == "old"


def test_leader_of_a_failover_reports_the_old_address_with_the_new_epoch(watched):
    assert watched.connect(a=view("old", 2, "master,failover_in_progress"), b=NEW).host == "new"


def test_slow_sentinel_delays_nothing_and_its_answer_still_counts(watched):
    watched.slow = {"a"}
    connection = watched.connect(a=NEW, b=OLD, c=OLD)
    assert (connection.host, connection.lost) == ("old", "")
    watched.released.set()
    until_sync(lambda: connection.lost)


def test_replaced_primary_is_not_used_while_the_new_one_is_down(watched):
    with pytest.raises(Unavailable, match=r"was replaced.*is down"):
        watched.connect(a=OLD, b=view("new", 2, "master,s_down"))


def test_client_does_not_return_to_a_replaced_primary(watched):
    connection = watched.connect(b=NEW)
    with pytest.raises(Unavailable, match="was replaced"):
        watched.connect(a=OLD)
    assert not connection.lost


def test_sentinels_that_were_set_up_again_are_followed(watched, in_turn, monkeypatch):
    watched.connect(a=NEW)
    assert watched.connect(a=view("rebuilt", 1)).host == "rebuilt"
    monkeypatch.setattr(sentinel, "_EPOCH_MEMORY", 0)
    assert watched.connect(b=view("elsewhere", 0)).host == "elsewhere"


def test_announcement_of_a_second_failover_ends_connections_to_the_first_primary(watched):
    connection = watched.connect(a=OLD)
    watched.views = {"b": view("third", 3)}
    watched.endpoint.on_switch(watched.endpoint.watchers[1], "main new 6379 third 6379")
    assert connection.lost


def test_process_without_threads_asks_a_failed_sentinel_only_if_it_must(watched, in_turn):
    watched.connect(a=OLD)
    watched.asked.clear()
    watched.connect(a=OLD)
    assert watched.asked == ["a"]
    assert watched.connect(c=NEW).host == "new"


def test_wait_for_a_majority_leaves_time_to_connect(watched, monkeypatch):
    """No timeout ends the query of a sentinel whose DNS lookup hangs."""
    waits = []

    class Impatient(threading.Semaphore):
        def acquire(self, timeout):
            waits.append(timeout)
            return timeout is None and super().acquire()

    monkeypatch.setattr(threading, "Semaphore", Impatient)
    watched.slow = {"b", "c"}
    assert watched.connect(a=OLD).host == "old"
    assert waits[-1] < LONG / 2


def test_discovery_lets_greenlets_run_after_a_late_patch():
    """With ``--preload``, gunicorn patches a worker that has already imported fencepost."""
    program = f"""if True:
        import time
        from fencepost._core import forks
        from fencepost.wire.config import parse_endpoint
        from gevent import monkey

        endpoint = parse_endpoint("redis+sentinel://a/main")
        endpoint._query = lambda *_: time.sleep(0.2) or {OLD}
        monkey.patch_all(ssl=False)
        forks.adopt_patch()
        assert endpoint().host == "old"
    """
    subprocess.run([sys.executable, "-c", program], check=True, timeout=LONG)
