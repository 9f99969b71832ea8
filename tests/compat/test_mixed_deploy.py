"""The last release and this source share a server and a database. Likes and Django have files of their own."""

import sqlite3
from contextlib import closing

import pytest

import fencepost
from compat.processes import started
from support.releases import PREVIOUS_VERSION
from support.until import until_sync

DIRECTIONS = {"deploy": ("old", "new"), "rollback": ("new", "old")}


@pytest.fixture(scope="module")
def processes():
    with started("compat.site_features") as processes:
        assert processes.old.version() == PREVIOUS_VERSION
        assert processes.new.version() == fencepost.__version__
        yield processes


@pytest.fixture
def database(tmp_path):
    with closing(sqlite3.connect(tmp_path / "site.db")) as connection:
        connection.execute("CREATE TABLE drafts (name TEXT PRIMARY KEY, body TEXT)")
        yield connection


@pytest.fixture(params=DIRECTIONS)
def pair(request, processes, server_url, namespace, database, tmp_path):
    pair = [getattr(processes, name) for name in DIRECTIONS[request.param]]
    for process in pair:
        process.open(server_url, namespace, f"sqlite:///{tmp_path}/site.db")
    yield pair
    for process in pair:
        process.close()


def test_cached_function_shares_its_results_and_invalidations(pair):
    first, second = pair
    assert (first.price(7, source=100), second.price(7, source=200)) == (100, 100)
    second.invalidate(7)
    assert (first.price(7, source=300), second.price(7, source=301)) == (300, 300)
    second.clear()
    assert (first.price(7, source=400), second.price(7, source=401)) == (400, 400)


def test_changes_reach_the_results_of_a_key_function_in_both_releases(pair):
    def offers(source):
        return [site.offered(7, region, source) for site in pair for region in ("eu", "us")]

    assert offers(100) == [100] * 4
    for how, expected in ("invalidate", 200), ("clear", 300), ("set", 1):
        pair[1].change_offer(how, 7)
        assert offers(400 if how == "set" else expected) == [expected] * 4
    pair[0].change_offer("clear", 7)
    assert offers(500) == [500] * 4


def test_guest_gets_no_result_that_the_last_release_has_cached_for_a_user(processes, pair):
    assert (processes.old.greeting("Ann"), processes.new.greeting(None)) == ("Ann", "guest")
    assert processes.new.greeting("Bob") == "Bob"


def test_last_release_reads_and_saves_an_unsaved_value_of_a_tenant(server_url, namespace, tmp_path):
    with started("compat.site_features") as own:
        for process in own.old, own.new:
            process.select_tenant("acme")
            process.open(server_url, namespace, f"sqlite:///{tmp_path}/site.db")
        own.new.write_total(5)
        assert [own.old.cached_total(), own.new.cached_total()] == [5, 5]
        own.new.select_tenant("globex")
        assert own.new.cached_total() == 0
        assert own.old.save_totals() == [5]


def test_write_behind_saves_the_last_value_of_either_release(pair, database):
    first, second = pair
    first.write("a", "first")
    first.write("b", "first")
    assert second.read("a") == "first"
    second.write("b", "second")
    second.drain()
    assert dict(database.execute("SELECT * FROM drafts")) == {"a": "first", "b": "second"}


def test_write_behind_keeps_types_for_the_other_release(pair):
    first, second = pair
    first.write_types()
    assert second.read_and_save_types() == [True, True]


def test_value_by_column_keeps_its_type_in_the_other_release(pair):
    first, second = pair
    first.total("1.50")
    assert second.total("2.50") == "Decimal('1.50')"


def test_each_job_runs_once_in_the_other_release(pair):
    first, second = pair
    first.send("direct")
    second.send("direct")  # Its key is taken.
    first.add_to_outbox("outbox")
    assert sorted(second.work()) == ["direct", "outbox"]
    assert first.work() == []


def test_last_release_postpones_a_chain_and_runs_its_steps(processes, pair):
    old, new = processes.old, processes.new
    id = new.send_chain()
    assert old.work_until_postponed(id) == "due"
    new.run_now(id)
    new.start_chain()
    assert old.work() == ["'a1'"]
    new.run_now(id)  # The last release wakes no chain, which would otherwise wait for 30 s.
    old.work()  # A burst worker dead-letters an unknown task at once.
    assert old.dead() == ["this worker has no task 'fencepost.chain'"]
    old.replay()
    assert (new.work(), new.state(id)) == (["None"], "done")


def test_limited_jobs_of_both_releases_keep_their_order(pair):
    first, second = pair
    first.send_limited("a1")
    second.send_limited("a2")
    first.send_limited("a3")
    assert second.work() == ["a1", "a2", "a3"]
    assert first.work() == []


def test_other_release_runs_held_jobs_with_a_long_key_or_no_annotation(pair):
    first, second = pair
    first.send_in_transaction("long " * 100)
    assert sorted(second.work()) == ["Decimal('1.50')", "long " * 100]


def test_held_send_does_not_undo_a_debounced_send_of_the_other_release(pair):
    first, second = pair
    first.begin_with_digest("early")
    second.send_digest("late")
    until_sync(second.work)
    first.end_with_digest()
    assert second.work() == ["late"]
    assert first.waiting() == 0


def test_finished_job_keeps_its_key_and_its_result_for_the_other_release(pair):
    first, second = pair
    _, id = second.send_invoice(7)
    first.work()
    assert first.send_invoice(7)[0] == second.send_invoice(7)[0] == "recent"
    assert second.result(id) == ["1.50", "2027-01-01 00:00:00+00:00"]


def test_remembered_send_joins_a_job_of_the_other_release(pair):
    first, second = pair
    assert first.send_digest("early") == second.send_digest("late") == "early"
    until_sync(first.work)
    assert first.work() == ["late"]
    for process in pair:  # Both remember the job's own id, and that of the send that joined it.
        process.send_digest("late")
        process.send_digest("early")
    assert first.waiting() == second.waiting() == 0


def test_dead_job_is_replayed_by_the_other_release(pair):
    first, second = pair
    second.send("bounces")
    until_sync(lambda: first.work(failing="bounces") or second.dead())
    assert "no such mailbox" in second.dead()[0]
    second.replay()
    assert second.work() == ["bounces"]


def test_lock_excludes_the_other_release_and_tokens_increase(pair):
    first, second = pair
    token = first.acquire("lock")
    assert second.acquire("lock") is None
    first.release()
    assert second.acquire("lock") > token
    assert first.acquire("lock") is None


def test_lock_that_waits_for_a_commit_excludes_the_other_release(pair):
    first, second = pair
    first.write_under_lock()
    until_sync(lambda: second.owner().endswith("(until its transaction ends)"))
    assert second.acquire("lock") is None
    first.commit()
    assert second.acquire("lock")


def test_semaphore_counts_the_holders_of_both_releases(pair):
    first, second = pair
    assert first.acquire("semaphore") < second.acquire("semaphore")
    assert first.acquire("semaphore") is None
    second.release()
    assert first.acquire("semaphore")
