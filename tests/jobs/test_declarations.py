"""Ordinary tasks: those that send themselves, have long keys, lack annotations or are pickled."""

import copy
import pickle
import signal
import subprocess
import sys
from datetime import date, datetime, timedelta
from decimal import Decimal
from pathlib import PurePosixPath
from typing import Any
from uuid import UUID

import pytest

from fencepost import Refused


def burst(queue):
    queue.worker().run(burst=True, signals=False)


@pytest.mark.parametrize(("unique", "expected"), [(None, [1, 2, 3]), ("running", [1])])
def test_job_sends_its_next_page(client, unique, expected, caplog):
    queue, pages = client.jobs("q"), []

    @queue.job(key=lambda account, page: account, unique=unique)
    def fetch(account, page):
        pages.append(page)
        if page < 3:
            fetch.send(account, page + 1)

    fetch.send(7, 1)
    burst(queue)
    assert pages == expected
    assert "sent itself" not in caplog.text


@pytest.mark.parametrize(("unique", "runs"), [(None, 2), ("pending", 4)])
def test_equal_send_is_dropped_with_one_warning(client, unique, runs, caplog):
    queue, ran = client.jobs("q"), []

    @queue.job(key=lambda post, tags: post, unique=unique)
    def index(post, tags):
        ran.append(post)
        if ran.count(post) == 1:
            index.send(tags={"b": 2, "a": 1}, post=post)

    for post in (1, 2):
        index.send(post, {"a": 1, "b": 2})
    queue.worker(concurrency=1).run(burst=True, signals=False)
    assert len(ran) == runs
    assert caplog.text.count('raise Snooze(seconds) in it, or declare the task with unique="p') == (
        unique is None
    )


def test_long_keys_stay_distinct(client):
    queue, ran = client.jobs("q"), []

    @queue.job(key=lambda url: url)
    def preview(url):
        ran.append(url)
        preview.send(url)

    urls = [f"https://example.org/{text * 300}{end}" for text in "a分~" for end in "12"]
    assert [preview.send(url).verdict for url in urls * 2] == ["created"] * 6 + ["kept"] * 6
    burst(queue)
    assert sorted(ran) == sorted(urls)


@pytest.mark.parametrize(
    "value",
    [
        *(UUID(int=7), Decimal("1.50"), date(2027, 1, 2), timedelta(days=1), {1, 2}),
        *(datetime.fromisoformat("2027-01-02"), PurePosixPath("/a"), {UUID(int=7): [Decimal(1)]}),
    ],
    ids=repr,
)
def test_standard_type_needs_no_annotation(client, value):
    queue, got = client.jobs("q"), []

    @queue.job()
    def take(bare, hidden: OnlyForTypeCheckers, loose: dict[str, Any]):  # noqa: F821
        got.extend([bare, hidden, loose["value"]])

    take.send(value, value, loose={"value": value})
    burst(queue)
    assert repr(got) == repr([value] * 3)


def test_standard_type_is_refused_for_another_annotation(client):
    @client.jobs("q").job()
    def take(text: str): ...

    with pytest.raises(Refused, match="a UUID in argument 'text'"):
        take.send(UUID(int=7))


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no SIGHUP")
@pytest.mark.parametrize("handler", [signal.SIG_IGN, lambda *_: None], ids=["nohup", "own"])
def test_worker_leaves_sighup_to_a_program_that_has_taken_it(client, handler):
    queue = client.jobs("q")
    job = queue.job(name="look")(lambda: signal.getsignal(signal.SIGHUP) is handler).send()
    previous = signal.signal(signal.SIGHUP, handler)
    try:
        queue.worker().run(burst=True)
    finally:
        signal.signal(signal.SIGHUP, previous)
    assert job.result() is True


PROGRAM = """
import multiprocessing, sys
from concurrent.futures import ProcessPoolExecutor
from fencepost import Client

queue = Client.from_url(sys.argv[1], namespace=sys.argv[2], timeout=30).jobs("q")

@queue.job()
def double(number):
    return 2 * number

if __name__ == "__main__":
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        print(pool.submit(double, 21).result())
    child = multiprocessing.Process(target=double.send, args=[1])
    child.start()
    child.join()
    print(queue.count().ready)
"""


def test_task_can_be_passed_to_a_new_process(server_url, namespace, tmp_path):
    (program := tmp_path / "program.py").write_text(PROGRAM)
    command = [sys.executable, program, server_url, namespace]
    assert subprocess.check_output(command, text=True).split() == ["42", "1"]


def test_objects_of_one_process_are_refused_with_the_cause(client):
    queue = client.jobs("q")
    for value in (client, queue, queue.worker(), queue.job(name="local")(lambda: None)):
        with pytest.raises(Refused, match=r"another process, because .* module level"):
            pickle.dumps(value)
        assert vars(copy.copy(value)).keys() == vars(value).keys()
