"""What somebody gets who does not have the checkout: the wheel, and the pages."""

from __future__ import annotations

import ast
import inspect
import os
import re
import subprocess
import sys
import zipfile
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import Column, DateTime, ForeignKey, Integer, MetaData, String, Table

ROOT = Path(__file__).parents[2]
PACKAGE = ROOT / "src" / "fencepost"


# -- the wheel


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The wheel, as a build makes it."""
    folder = tmp_path_factory.mktemp("dist")
    build = [sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", str(folder)]
    subprocess.run(build, cwd=ROOT, check=True, capture_output=True)
    (made,) = folder.glob("*.whl")
    return made


def test_wheel_holds_every_file_of_the_package(wheel: Path) -> None:
    with zipfile.ZipFile(wheel) as archive:
        held = set(archive.namelist())
    there = {
        path.relative_to(PACKAGE.parent).as_posix()
        for path in PACKAGE.rglob("*")
        if path.is_file() and "__pycache__" not in path.parts
    }
    assert {"fencepost/py.typed", "fencepost/likes/lua/set.lua"} <= there
    assert there - held == set()


IMPORT_ALL = """
import importlib, pkgutil, fencepost
names = [found.name for found in pkgutil.walk_packages(fencepost.__path__, "fencepost.")]
for name in names:
    if not name.endswith(("__main__", "lab.peers.worker")):  # scripts
        importlib.import_module(name)
print(fencepost.__file__, len(names))
"""


def test_every_module_of_an_installed_wheel_can_be_imported(wheel: Path, tmp_path: Path) -> None:
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(tmp_path)
    # Before the checkout, which the environment of the tests has installed.
    run = subprocess.run(
        [sys.executable, "-c", IMPORT_ALL],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": str(tmp_path), "PYTHONDONTWRITEBYTECODE": "1"},
        check=False,
        capture_output=True,
        text=True,
    )
    assert run.returncode == 0, run.stderr
    file, count = run.stdout.split()
    assert Path(file) == tmp_path / "fencepost" / "__init__.py"
    assert int(count) > 100


FIRST_USE = """
import sys, threading
for _ in range(10):
    for name in [name for name in sys.modules if name.partition(".")[0] == "fencepost"]:
        del sys.modules[name]
    from fencepost import Client
    client = Client.from_url("redis://127.0.0.1:1")
    uses = [
        lambda: client.lock("x"), lambda: client.election("x"), lambda: client.lock_services(),
        lambda: client.cache("x", ttl=5), lambda: client.jobs("x"), lambda: client.rwlock("x"),
    ] * 2
    together, failed = threading.Barrier(len(uses)), []
    def work(use):
        together.wait()
        try:
            use()
        except BaseException as error:
            failed.append(error)
    threads = [threading.Thread(target=work, args=(use,)) for use in uses]
    for thread in threads: thread.start()
    for thread in threads: thread.join()
    assert not failed, failed
"""


def test_threads_may_use_a_client_for_the_first_time_together() -> None:
    """Its parts are imported then; two of them met halfway, each with a module that the other needed."""
    run = subprocess.run(
        [sys.executable, "-c", FIRST_USE], check=False, capture_output=True, text=True
    )
    assert run.returncode == 0, run.stderr


def test_command_without_its_extra_says_what_to_install() -> None:
    missing = "import sys; sys.modules['click'] = None; from fencepost.cli import main; main()"
    run = subprocess.run(
        [sys.executable, "-c", missing], check=False, capture_output=True, text=True
    )
    assert run.returncode == 1
    assert run.stderr.splitlines() == [run.stderr.strip()]
    assert "fencepost[cli]" in run.stderr


# -- the pages


def anchors(page: Path) -> set[str]:
    """What a link may name behind ``#``, by GitHub's rule: lower case, no punctuation, dashes."""
    text = re.sub(r"^```.*?^```", "", page.read_text(encoding="utf-8"), flags=re.M | re.S)
    heads = re.findall(r"^#+ +(.+?)\s*$", text, flags=re.M)
    return {re.sub(r"[^\w\- ]", "", head.lower()).replace(" ", "-") for head in heads}


def broken_links(page: Path) -> list[str]:
    """Links of a page to files or headings that are not there."""
    broken = []
    for target in re.findall(r"\]\(([^)\s]+)\)", page.read_text(encoding="utf-8")):
        if re.match(r"[a-z]+:", target):
            continue
        file, _, anchor = target.partition("#")
        to = (page.parent / file).resolve() if file else page
        if not to.exists() or (anchor and anchor not in anchors(to)):
            broken.append(target)
    return broken


def test_a_broken_link_is_seen(tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    page.write_text(
        "# Here, there\n[a](page.md#here-there) [b](gone.md) [c](#nowhere) [d](https://x.y/z)"
    )
    assert broken_links(page) == ["gone.md", "#nowhere"]


def test_pages_link_to_what_is_there() -> None:
    pages = [*ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md"), *(ROOT / "tests").rglob("*.md")]
    found = {str(page.relative_to(ROOT)): broken_links(page) for page in pages}
    assert len(found) > 10
    assert {page: links for page, links in found.items() if links} == {}


async def test_the_ten_lines_of_the_readme_run(
    tmp_path: Path, server_url: str, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As they stand there, with a server, a folder and tables of the reader's own."""
    (example,) = re.findall(
        r"```python\n(.+?)```", (ROOT / "README.md").read_text(encoding="utf-8"), flags=re.S
    )
    assert '"redis://localhost:6379"' in example
    assert len(example.strip().splitlines()) <= 14
    example = example.replace(
        '"redis://localhost:6379"', f'"{server_url}", namespace="{namespace}"'
    )
    # The rest of a reader's program: tables, an activity, and an end.
    opened, block = example.split("async with", 1)
    program = f"""{opened}
tables.create_all(store.engine)
with store.engine.begin() as db:
    db.execute(activities.insert(), [{{"id": n, "like_count": 0}} for n in (1, 2, 42)])
async with{block}
    told = await likes.status_many([1, 2, 42], "ann")
await client.aclose()
"""
    tables = MetaData()
    activities = Table(
        "activities", tables, Column("id", Integer, primary_key=True), Column("like_count", Integer)
    )
    activities_likes = Table(
        "activities_likes",
        tables,
        Column("activity_id", ForeignKey(activities.c.id), primary_key=True),
        Column("user_id", String(64), primary_key=True),
        Column("liked_at", DateTime(timezone=True)),
    )
    monkeypatch.chdir(tmp_path)
    names: dict[str, Any] = {
        "tables": tables,
        "activities": activities,
        "activities_likes": activities_likes,
    }
    code = compile(program, "README.md", "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
    assert code.co_flags & inspect.CO_COROUTINE
    await eval(code, names)
    told = names["told"]
    assert [told[item].liked for item in (1, 2, 42)] == [False, False, True]
    with names["store"].engine.begin() as db:
        rows = db.execute(activities_likes.select()).all()
        assert [tuple(row)[:2] for row in rows] == [(42, "ann")]
    names["store"].engine.dispose()
