"""Each lab race breaks the common designs, and fencepost passes it."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import pytest
from click.testing import CliRunner

from fencepost import Client
from fencepost.cli import main
from fencepost.testing import PlayError, ScratchServer
from fencepost.testing.lab import peers, run
from fencepost.testing.lab.page import as_data, render
from fencepost.testing.lab.stories import STORIES
from fencepost.testing.lab.story import Column, Performed, Stage, Story
from support.browser import open_browser
from support.require import require
from support.servers.valkey import find_binary

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from playwright.sync_api import Page

SENTINEL_FAILS = {"R1", "R2", "R3", "R25"}


def designs(kind: str) -> list[Any]:
    """Return the designs of one kind as test parameters."""
    return [
        pytest.param(story, column, id=f"{story.name}:{column.name}")
        for story in STORIES.values()
        for column in story.columns
        if column.kind == kind
    ]


def play(server: ScratchServer, story: Story, column: Column) -> Performed:
    [performed] = run(story, server.url, lambda item: item is column)
    return performed


@pytest.mark.parametrize(("story", "column"), designs("ours"))
@pytest.mark.essential
def test_fencepost_passes(scratch: ScratchServer, story: Story, column: Column) -> None:
    performed = play(scratch, story, column)
    assert performed.verdict.holds, performed.verdict.text


@pytest.mark.parametrize(("story", "column"), designs("usual"))
@pytest.mark.essential
def test_common_design_fails(scratch: ScratchServer, story: Story, column: Column) -> None:
    performed = play(scratch, story, column)
    assert not performed.verdict.holds, performed.verdict.text


def test_sentinel_member_fixes_only_the_last_unlike(scratch: ScratchServer) -> None:
    with_sentinel = {
        story.race or story.name: play(scratch, story, column).verdict.holds
        for story in STORIES.values()
        for column in story.columns
        if column.name == "sentinel"
    }
    assert with_sentinel == {"last-unlike": True, **dict.fromkeys(SENTINEL_FAILS, False)}


@pytest.mark.parametrize(
    ("story", "column"), [item for item in designs("fix") if "sentinel" not in str(item.id)]
)
def test_other_common_fixes_fail(scratch: ScratchServer, story: Story, column: Column) -> None:
    assert not play(scratch, story, column).verdict.holds


@pytest.mark.parametrize("name", ["paused-holder", "empty-comeback", "clock-forward"])
def test_broken_fencing_check_is_not_described_as_working(
    scratch: ScratchServer, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    story = STORIES[name]
    passed = play(scratch, story, story.columns[-1]).verdict
    monkeypatch.setattr(
        Client, "fenced_set", lambda self, key, value, _: self.command("SET", key, value)
    )
    failed = play(scratch, story, story.columns[-1]).verdict
    assert not failed.holds
    assert failed.text != passed.text


def test_each_step_has_description_and_state(scratch: ScratchServer) -> None:
    story = STORIES["last-unlike"]
    for performed in run(story, scratch.url):
        schedule = performed.column.schedule.split()
        assert [f"{beat.actor}.{beat.step}" for beat in performed.beats[1:]] == schedule
        assert all(beat.note and beat.picture for beat in performed.beats)
        first, last = performed.beats[0].picture, performed.beats[-1].picture
        assert first["SQL rows"] == last["SQL rows"] == "{ann}"  # nothing was flushed


def test_invalid_schedule_raises(scratch: ScratchServer) -> None:
    story = STORIES["last-unlike"]
    stale = Column(
        name="stale",
        kind="usual",
        title="",
        by="",
        schedule="ann.fill",
        scene=story.columns[0].scene,
    )
    with pytest.raises(PlayError, match=r"ann waits at 'exists'"):
        play(scratch, Story(name="", title="", sense="", columns=(stale,)), stale)


# The command


def lab(*options: str) -> Any:
    require("valkey", find_binary("valkey") is not None)
    return CliRunner().invoke(main, ["lab", *options])


def test_command_prints_columns_and_exits_0() -> None:
    result = lab("zombie-flusher", "last-unlike")
    assert result.exit_code == 0, result.output
    for expected in ("fencepost", "✗", "✓", "zombie commit"):
        assert expected in result.output


def test_command_reports_an_invalid_schedule_without_a_traceback(monkeypatch) -> None:
    story = STORIES["last-unlike"]
    stale = replace(story.columns[0], schedule="ann.fill")
    monkeypatch.setitem(STORIES, story.name, replace(story, columns=(stale,)))
    result = lab(story.name)
    assert result.exit_code == 1
    assert "Error: " in result.output
    assert "ann waits at 'exists'" in result.output


def test_list_aligns_its_titles() -> None:
    lines = lab("--list").output.splitlines()
    starts = {line.index(story.title) for line, story in zip(lines, STORIES.values(), strict=True)}
    assert len(starts) == 1


def test_json_holds_every_step() -> None:
    result = json.loads(lab("lost-reply", "--json").output)
    columns = {item["name"]: item for item in result[0]["columns"]}
    assert columns["defaults"]["beats"][-1]["picture"]["count"] == "2"  # redis-py sent it twice
    assert columns["fencepost"]["beats"][-1]["picture"]["count"] == "1"


def test_against_prints_failing_schedules() -> None:
    result = lab("last-unlike", "--against", "redis-py")
    assert result.exit_code == 1
    assert "ann.exists ann.unlike page.exists page.select page.fill page.show" in result.output
    assert "1 of 2" in result.output
    assert lab("last-unlike", "--against", "fencepost").exit_code == 0


@pytest.mark.parametrize("library", ["theine", "rq"])
def test_unknown_library_is_rejected(library: str) -> None:
    result = lab("--against", library)
    assert result.exit_code == 2
    assert library in result.output


def test_race_without_adapter_for_library_is_rejected() -> None:
    """Running no design at all must not count as a pass."""
    result = lab("paused-loader", "late-tag", "--against", "dogpile")
    assert result.exit_code == 2
    assert "late-tag" in result.output
    listed = lab("--list", "--against", "dogpile").output
    assert "paused-loader" in listed
    assert "late-tag" not in listed


# Third-party libraries

STAMPEDE = {"redis-py", "aiocache", "dogpile.cache", "django-redis"}
"""Libraries whose locks expire during a slow load."""
PASSING = {("stampede", item) for item in peers.MODULES.keys() - STAMPEDE} | {
    ("popped-and-crashed", "arq")
}


def peer_designs(*libraries: str) -> list[Any]:
    return [
        pytest.param(story, column, id=f"{story.name}:{column.name}")
        for story in STORIES.values()
        for column in story.peers
        if column.name in libraries
    ]


@pytest.mark.parametrize(("story", "column"), peer_designs("redis-py"))
def test_library_runs_in_child_processes(
    scratch: ScratchServer, story: Story, column: Column
) -> None:
    """This uses redis-py, which is always installed."""
    performed = play(scratch, story, column)
    assert not performed.verdict.holds, performed.verdict.text
    schedule = column.schedule.split()
    assert [f"{beat.actor}.{beat.step}" for beat in performed.beats[1:]] == schedule


@pytest.mark.slow
@pytest.mark.parametrize(("story", "column"), peer_designs(*set(peers.MODULES) - {"redis-py"}))
def test_third_party_results(scratch: ScratchServer, story: Story, column: Column) -> None:
    try:
        peers.python_of(column.name)
    except peers.NoPeer as error:
        require("peers", False, str(error))
    performed = play(scratch, story, column)
    holds = (story.name, column.name) in PASSING
    assert performed.verdict.holds is holds, performed.verdict.text


def test_crashed_peer_is_killed_before_its_input_ends(
    scratch: ScratchServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """At the end of its input, the worker shuts down cleanly, and arq then releases its job."""
    with Stage(scratch.url) as stage:
        process: Any = peers.Peer(stage, "redis-py")._process
        kill, input_ended = process.kill, []
        monkeypatch.setattr(
            process, "kill", lambda: (input_ended.append(process.stdin.closed), kill())
        )
    assert input_ended == [False]


def test_request_to_exited_peer_raises_no_peer(scratch: ScratchServer) -> None:
    with Stage(scratch.url) as stage:
        peer = peers.Peer(stage, "redis-py")
        peer._process.kill()
        peer._process.wait()
        with pytest.raises(peers.NoPeer, match="exited during 'peek'"):
            peer.request("peek")
        peer.close()  # The stage closes it again.


def test_missing_library_error_explains_installation(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(peers, "search_paths", lambda: [tmp_path])
    monkeypatch.setitem(peers.MODULES, "dogpile.cache", "no_module_of_this_name")
    result = lab("paused-loader", "--against", "dogpile")
    assert result.exit_code == 1
    assert "python -m benches.peers dogpile.cache" in result.output


def test_against_includes_library_adapters() -> None:
    result = lab("invalidated-load", "--against", "redis-py")
    assert result.exit_code == 1
    assert "reader.get writer.save writer.forget reader.end" in result.output
    assert "0 of 3" in result.output


def test_unknown_race_is_rejected() -> None:
    result = lab("nonsense")
    assert result.exit_code == 1
    assert "last-unlike" in result.output


# The page


def test_page_escapes_script_tags() -> None:
    page = render([{"title": "</script><script>alert(1)</script>"}])
    assert page.count("</script>") == 2
    assert "<script>alert" not in page


def test_page_has_no_external_resources() -> None:
    page = render([]).replace("http://www.w3.org/2000/svg", "")
    for outside in ("http:", "https:", "src=", "@import", "url("):
        assert outside not in page


@pytest.fixture(scope="module")
def page_file(scratch: ScratchServer, tmp_path_factory: pytest.TempPathFactory) -> Path:
    result = {name: run(STORIES[name], scratch.url) for name in ("last-unlike", "rpop-crash")}
    path = tmp_path_factory.mktemp("lab") / "lab.html"
    path.write_text(render(as_data(result, STORIES)), encoding="utf-8")
    return path


@pytest.fixture
def page(page_file: Path) -> Iterator[Page]:
    """Open the page in an offline browser. Any console message fails the test."""
    with open_browser() as browser:
        context = browser.new_context(offline=True)
        page, errors = context.new_page(), list[str]()
        page.on("console", lambda message: errors.append(message.text))
        page.on("pageerror", lambda error: errors.append(str(error)))
        page.goto(page_file.as_uri())
        yield page
    assert errors == []


@pytest.mark.browser
def test_page_steps_through_races_and_switches_theme(page: Page) -> None:
    from playwright.sync_api import expect

    cards = page.locator(".card")
    expect(cards).to_have_count(3)
    expect(page.locator("#at")).to_have_text("step 0 of 6")
    page.keyboard.press("ArrowRight")
    page.get_by_label("Next step").click()
    expect(page.locator("#at")).to_have_text("step 2 of 6")
    expect(cards.nth(0).locator(".note b")).to_have_text("ann.unlike")
    expect(cards.nth(0).locator("tr.changed")).to_have_text(["likersno key", "queue[ann:0]"])
    expect(cards.nth(2)).to_have_class("card ours good")  # This design finishes in two steps.
    page.keyboard.press("End")
    expect(cards.nth(0)).to_have_class("card usual bad")
    expect(cards.nth(0).locator(".verdict")).to_contain_text("the unlike is undone")
    expect(cards.nth(1)).to_have_class("card fix good")
    page.keyboard.press("ArrowDown")
    expect(page.locator("h2")).to_contain_text("A worker crashes")
    expect(page.locator("#at")).to_have_text("step 0 of 14")
    page.get_by_label("Play", exact=True).click()
    expect(page.locator("#at")).not_to_have_text("step 0 of 14")
    page.get_by_label("Pause").click()
    page.locator(".card").nth(1).locator(".beat").nth(4).click()
    expect(page.locator("#at")).to_have_text("step 5 of 14")
    assert page.url.endswith("#rpop-crash/5")

    background = "getComputedStyle(document.body).backgroundColor"
    colours = []
    for theme in ("light", "dark"):
        page.locator("#theme").click()
        assert page.locator("html").get_attribute("data-theme") == theme
        colours.append(page.evaluate(background))
    assert colours[0] != colours[1]
