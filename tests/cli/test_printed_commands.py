"""Runs the commands that messages print, while a second like cache must stay whole."""

import contextlib
import re
import shlex
import sys

import pytest
from click.testing import CliRunner

from fencepost import ConfigMismatch, Unavailable
from fencepost._core.keys import like_shard
from fencepost._core.port import run_sync
from fencepost.cli import main
from fencepost.likes import LikeOptions, SqlLikes
from fencepost.likes.protocol import remote_replay
from support.worlds.likes import NEVER, TABLES, add_item, open_database
from support.worlds.rejections import Rejections
from support.worlds.staged_queue import StagedQueue


@pytest.fixture
def open_site(client, tmp_path, monkeypatch):
    """A function that opens a site on a file. The like cache ``photos`` has a pending like."""
    engine = open_database(tmp_path / "photos.db")
    add_item(engine, 1)
    options = LikeOptions(shards=1, flush_delay=NEVER)
    photos = client.likes("photos", store=SqlLikes(engine, **TABLES), options=options)
    photos.like(1, "zoe")
    with contextlib.ExitStack() as stack:
        stack.callback(engine.dispose)

        def open_site(file):
            site = stack.enter_context(contextlib.closing(Rejections(client, tmp_path / file)))
            monkeypatch.setitem(sys.modules, "printed_site", site)
            return site

        yield open_site
        assert photos.backlog().items == 1
        assert (photos.drain(60), photos.likers(1).items) == (0, ["zoe"])


def paste(message, action, app="likes"):
    """Run the command that a message prints. Only its placeholders are filled in."""
    (command,) = re.findall(rf"`fencepost (\w+ {action}\b.*?)`", str(message))
    values = {"MODULE:NAME": f"printed_site:{app}", "ITEM": "1", "USER": "bob"}
    words = [values.get(word, word) for word in shlex.split(command)]
    result = CliRunner().invoke(main, words, input="y\n")
    assert result.exit_code == 0, result.output
    return result.output


@pytest.mark.parametrize(
    ("kind", "action", "saved"),
    [
        ("likes", "adopt", {"ann", "bob"}),
        ("likes", "discard-journal", {"bob"}),
        ("cache", "adopt", {"ann", "bob"}),
    ],
)
def test_command_for_a_wrong_database_ends_the_error(open_site, caplog, kind, action, saved):
    former = open_site("former.db")
    former.write(kind, "ann")
    site = open_site("new.db")
    with pytest.raises(ConfigMismatch) as error:
        site.write(kind, "bob")
    paste(error.value, action, "likes" if kind == "likes" else "writer")
    site.write(kind, "bob")
    assert site.saved(kind) == saved
    assert "has lost the journal" not in caplog.text


@pytest.mark.parametrize("action", ["replay", "discard"])
def test_command_for_dead_letters_selects_those_of_the_request(
    open_site, client, monkeypatch, caplog, action
):
    monkeypatch.setattr(remote_replay, "TIMEOUT", -1)
    site = open_site("app.db")
    site.reject("likes", "bob", "cy")
    assert "by user bob" in paste(caplog.messages[-1], "dead-letters")
    site.repair()
    first = like_shard(client.namespace, "posts", 0)
    for pair, left in (("1", "bob"), ["cy"]), (None, []):
        with pytest.raises(Unavailable) as error:
            run_sync(remote_replay.send(client.port, first, action, pair))
        paste(error.value, "dead-letters")
        assert [letter.user for letter in site.likes.dead_letters()] == left
        # Django's command cannot select one dead letter.
        assert ("manage.py" in str(error.value)) == (pair is None)
    assert site.saved("likes") == ({"ann", "bob", "cy"} if action == "replay" else {"ann"})


@pytest.mark.usefixtures("open_site", "empty_folder")
def test_doctors_command_purges_only_the_paused_queue(client, server_url):
    StagedQueue(client).add_late()
    mail, other = client.jobs("mail"), client.jobs("other")
    mail.pause()
    other.task("resize").send()
    doctor = ["doctor", "--url", server_url, "--namespace", client.namespace]
    report = CliRunner().invoke(main, doctor).output
    paste(report.replace("--url URL", f"--url {server_url}"), "purge")
    assert (mail.count().ready, mail.count().due, other.count().ready) == (0, 0, 1)
