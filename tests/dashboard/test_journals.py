"""Waiting changes and dead letters in the dashboard, and the requests that it sends to flushers."""

import re
from contextlib import closing

import pytest

from fencepost import ConfigMismatch
from fencepost._core.keys import like_shard
from fencepost._core.port import run_sync
from fencepost.dashboard import pages
from fencepost.likes.protocol import remote_replay
from fencepost.operations.journals import discard_writes, read_likes, read_writes
from support.until import until_sync
from support.worlds.rejections import Rejections

both = pytest.mark.parametrize("kind", ["likes", "cache"])
ORIGIN = {"Origin": "http://localhost"}


@pytest.mark.parametrize(("kind", "table"), [("likes", "activities_likes"), ("cache", "drafts")])
async def test_cause_is_shown_until_changes_are_saved(visit, rejections, kind, table):
    rejections.write(kind, "ann")
    rejections.sql(f"ALTER TABLE {table} RENAME TO moved")
    journal = rejections.journals[kind]
    with journal.flusher(drain=0):
        until_sync(lambda: journal.backlog().failure, interval=0.05)
    for path in ("/", f"/journal/summary?kind={kind}&name=posts"):
        assert "no such table" in (await visit().get(path)).text
    rejections.sql(f"ALTER TABLE moved RENAME TO {table}")
    assert rejections.saved(kind) == {"ann"}
    assert "no such table" not in (await visit().get("/")).text


@both
async def test_pages_list_each_dead_letter_once(visit, rejections, kind, monkeypatch):
    monkeypatch.setattr(pages, "PAGE_SIZE", 2)
    rejections.reject(kind, "bad1", "bad2", "bad3")
    path = f"/journal?kind={kind}&name=posts&page="
    text = "".join([(await visit().get(f"{path}{page}")).text for page in (1, 99)])
    assert sorted(re.findall(r"bad(\d)</code>", text)) == ["1", "2", "3"]
    assert "<button" not in text
    assert "[parameters" not in text


@pytest.mark.parametrize(("actions", "limit"), [(False, 1), (True, 3)])
async def test_page_reads_only_the_dead_letters_that_it_names(
    visit, rejections, monkeypatch, actions, limit
):
    async def counting(*args):
        letters = await read_writes(*args)
        counts.append(len(letters))
        return letters

    counts = []
    monkeypatch.setattr(pages, "read_writes", counting)
    monkeypatch.setattr(pages, "PAGE_SIZE", 1)
    monkeypatch.setattr(pages.reviewed_jobs, "MAX_JOBS", 2)
    rejections.reject("cache", "bad1", "bad2", "bad3", "bad4")
    text = (await visit(actions=actions).get("/journal?kind=cache&name=posts")).text
    assert (counts, "Page 1 of 4" in text) == ([limit], True)
    assert ("Discard the first 2<" in text) == ("Delete 2 dead letters" in text) == actions


@both
async def test_invalid_or_forbidden_discard_changes_nothing(visit, rejections, kind):
    rejections.reject(kind, "bob")
    path = f"/actions/discard-dead-letters?kind={kind}&name=posts"
    assert (await visit().post(f"{path}&all=1", headers=ORIGIN)).status_code == 403
    http = visit(actions=True)
    for selection in ("", "&item=1&user=bob&key=bob", "&all=1"):  # The form names no letter.
        assert (await http.post(path + selection, headers=ORIGIN)).status_code == 400
    assert (await http.post(f"{path}-typo&all=1", headers=ORIGIN)).status_code == 404
    assert len(rejections.journals[kind].dead_letters()) == 1


@both
@pytest.mark.parametrize("action", ["replay", "discard"])
@pytest.mark.parametrize("replaced", [True, False])
async def test_action_spares_a_newer_dead_letter_of_the_same_key(
    visit, rejections, kind, action, replaced
):
    rejections.reject(kind, "bob")
    http, journal = visit(actions=True), rejections.journals[kind]
    page = (await http.get(f"/journal?kind={kind}&name=posts")).text
    if replaced:
        rejections.write(kind, "bob")
        assert journal.drain(60) == 0
    rejections.repair()
    path = f"/actions/{action}-dead-letters?kind={kind}&name=posts"
    form = {"letters": re.search(r'name="letters" value="(\w+)"', page)[1]}
    with rejections.likes.flusher():
        (await http.post(path, headers=ORIGIN, data=form)).raise_for_status()
    assert len(journal.dead_letters()) == replaced


async def test_discard_of_likes_reports_whether_it_has_deleted_any(
    visit, client, rejections, monkeypatch
):
    class ServedPort:
        """Does a flusher's part whenever the request waits for one."""

        def __getattr__(self, name):
            return getattr(client.port, name)

        async def sleep(self, _seconds):
            await remote_replay.serve(client.port, rejections.likes._shards)

    def send(_port, *arguments):
        return remote_replay.send(ServedPort(), *arguments)

    monkeypatch.setattr("fencepost.dashboard.actions.send", send)
    rejections.reject("likes", "bob")
    [letter] = run_sync(read_likes(client, "posts", range(rejections.likes.options.shards)))
    http, form = visit(actions=True), {"letters": letter.id}
    path = "/actions/discard-dead-letters?kind=likes&name=posts"
    for notice in ("discarded", "gone"):
        response = await http.post(path, headers=ORIGIN, data=form, follow_redirects=False)
        assert response.next_request.url.params["done"] == notice
        assert rejections.likes.dead_letters() == []


def test_discard_checks_the_version_on_the_server(client, rejections):
    rejections.reject("cache", "bob")
    listed = run_sync(read_writes(client, "posts"))
    rejections.write("cache", "bob")
    assert rejections.writer.drain(60) == 0
    assert run_sync(discard_writes(client, "posts", listed)) == 0
    assert run_sync(discard_writes(client, "posts", run_sync(read_writes(client, "posts")))) == 1


async def test_request_is_withdrawn_without_a_flusher(visit, client, rejections, monkeypatch):
    monkeypatch.setattr(remote_replay, "TIMEOUT", 0.1)
    rejections.reject("likes", "bob")
    path = "/actions/discard-dead-letters?kind=likes&name=posts"
    response = await visit(actions=True).post(path, headers=ORIGIN, data={"letters": "0"})
    assert (response.status_code, "nothing was changed" in response.text) == (503, True)
    assert client.command("KEYS", f"*{client.namespace}*:requests") == []


@pytest.mark.parametrize(("timeout", "left"), [(-1, 1), (600, 0)])
def test_only_the_right_flusher_runs_a_request_before_its_deadline(
    client, rejections, tmp_path, monkeypatch, timeout, left
):
    class DyingPort:
        def __getattr__(self, name):
            if client.command("KEYS", f"*{client.namespace}*:requests"):
                raise SystemExit
            return getattr(client.port, name)

    monkeypatch.setattr(remote_replay, "TIMEOUT", timeout)
    rejections.reject("likes", "bob")
    rejections.write("likes", "cy")
    first = like_shard(client.namespace, "posts", 0)
    with pytest.raises(SystemExit):
        run_sync(remote_replay.send(DyingPort(), first, "discard", None))
    with closing(Rejections(client, tmp_path / "other.db")) as other, pytest.raises(ConfigMismatch):
        run_sync(remote_replay.serve(client.port, other.likes._shards))
    run_sync(remote_replay.serve(client.port, rejections.likes._shards))
    assert len(rejections.likes.dead_letters()) == left


def test_flusher_runs_the_request_of_a_dashboard_of_1_5_0(client, rejections):
    rejections.reject("likes", "bob", "cy")
    key = remote_replay.requests_key(like_shard(client.namespace, "posts", 0))
    client.command("HSET", key, "id", '{"action":"discard","pair":["1","bob"],"deadline_ms":1e15}')
    run_sync(remote_replay.serve(client.port, rejections.likes._shards))
    assert [letter.user for letter in rejections.likes.dead_letters()] == ["cy"]


def test_flusher_unlists_a_dead_letter_that_was_deleted_in_sql(client, rejections):
    def listed():
        shards = range(rejections.likes.options.shards)
        return {mark.user for mark in run_sync(read_likes(client, "posts", shards))}

    rejections.reject("likes", "bob", "cy")
    rejections.sql("DELETE FROM fencepost_like_poison WHERE member = 'bob'")
    assert listed() == {"bob", "cy"}
    with rejections.likes.flusher():
        until_sync(lambda: listed() == {"cy"}, interval=0.1)


async def test_memory_and_sweep_are_shown(visit, rejections):
    rejections.likes.preload()
    text = (await visit().get("/journal?kind=likes&name=posts")).text
    assert "of 256.0 MB; the last sweep covered the whole table" in text
