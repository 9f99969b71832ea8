"""The wheel is complete, its modules are introduced and form no cycle, and doc links resolve."""

from __future__ import annotations

import ast
import graphlib
import os
import re
import subprocess
import sys
import zipfile
from pathlib import Path

import grimp
import pytest

import fencepost

ROOT = Path(__file__).parents[2]
PACKAGE = ROOT / "src" / "fencepost"


# -- the wheel


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("dist")
    build = [sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", str(folder)]
    subprocess.run(build, cwd=ROOT, check=True, capture_output=True)
    (built,) = folder.glob("*.whl")
    return built


def test_wheel_holds_every_file_of_the_package(wheel: Path) -> None:
    with zipfile.ZipFile(wheel) as archive:
        packaged = set(archive.namelist())
    sources = {
        path.relative_to(PACKAGE.parent).as_posix()
        for path in PACKAGE.rglob("*")
        if path.is_file() and "__pycache__" not in path.parts
    }
    assert {"fencepost/py.typed", "fencepost/likes/lua/set.lua"} <= sources
    assert sources - packaged == set()
    assert "_fencepost_alembic.py" in packaged


def test_wheel_has_the_version_that_the_package_reports(wheel):
    assert wheel.name.startswith(f"fencepost-{fencepost.__version__}-")


IMPORT_ALL = """
import importlib, pkgutil, django, django.conf, fencepost
# Django defines models and tasks only in a configured project.
apps = [f"django.contrib.{name}" for name in ("admin", "auth", "contenttypes")]
django.conf.settings.configure(
    INSTALLED_APPS=[*apps, *(f"fencepost.integrations.django.{name}" for name in ("dashboard", "schedules"))],
    TASKS={"default": {"BACKEND": "fencepost.integrations.django.tasks.FencepostBackend"}},
    FENCEPOST={"LOCATION": "unix:///missing"},
)
django.setup()
names = [found.name for found in pkgutil.walk_packages(fencepost.__path__, "fencepost.")]
for name in names:
    if not name.endswith(("__main__", "lab.peers.worker")):  # scripts
        importlib.import_module(name)
print(fencepost.__file__, len(names))
"""


def test_every_module_of_an_installed_wheel_can_be_imported(wheel: Path, tmp_path: Path) -> None:
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(tmp_path)
    # PYTHONPATH takes precedence over the editable install.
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
        lambda: client.lock("x"), lambda: client.election("x"), lambda: client._lock_services(),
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
    """Features are imported lazily, and concurrent imports must not deadlock."""
    run = subprocess.run(
        [sys.executable, "-c", FIRST_USE], check=False, capture_output=True, text=True
    )
    assert run.returncode == 0, run.stderr


@pytest.mark.parametrize(
    ("module", "command", "extras"),
    [
        ("click", "", "cli"),
        ("rich", "jobs", "cli"),
        ("click", "serve", "serve"),
        ("click", "dashboard", "cli,dashboard"),
        ("sqlalchemy", "serve", "serve"),
        ("uvicorn", "serve", "serve"),
    ],
)
def test_command_without_its_extra_says_what_to_install(module, command, extras, tmp_path):
    missing = f"import sys; sys.modules[{module!r}] = None; from fencepost.cli import main; main()"
    run = subprocess.run(
        [sys.executable, "-c", missing, *command.split()],
        cwd=tmp_path,
        check=False,
        capture_output=True,
        text=True,
    )
    assert run.returncode == 1
    assert run.stderr.splitlines() == [run.stderr.strip()]
    assert f"fencepost[{extras}]" in run.stderr


def test_modules_have_no_import_cycle():
    """Imports inside functions and under TYPE_CHECKING count too."""
    graph = grimp.build_graph("fencepost", cache_dir=None)
    imports = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}
    assert len(list(graphlib.TopologicalSorter(imports).static_order())) > 100
    imports["fencepost.errors"].add("fencepost.client")
    with pytest.raises(graphlib.CycleError):
        graphlib.TopologicalSorter(imports).prepare()


# -- the folders


def unintroduced_modules(folder: Path) -> set[str]:
    """Return the modules and subpackages that a docstring omits, if its folder has more than five."""
    modules = {path.stem for path in folder.glob("*.py") if not path.stem.startswith("__")}
    modules |= {path.parent.name for path in folder.glob("*/__init__.py")}
    if len(modules) <= 5:
        return set()
    docstring = ast.get_docstring(ast.parse((folder / "__init__.py").read_bytes())) or ""
    return modules - set(re.findall(r"``(\w+)(?:\.py|/)?``", docstring))


def test_an_unintroduced_module_is_detected(tmp_path: Path) -> None:
    (tmp_path / "__init__.py").write_text('"""``a``, ``b``, ``c``, ``d.py`` and e."""')
    for name in "abcde":
        (tmp_path / f"{name}.py").touch()
    assert unintroduced_modules(tmp_path) == set()
    (tmp_path / "f").mkdir()
    (tmp_path / "f" / "__init__.py").touch()
    assert unintroduced_modules(tmp_path) == {"e", "f"}


def test_large_folders_introduce_their_modules() -> None:
    found = {path: unintroduced_modules(path.parent) for path in PACKAGE.rglob("__init__.py")}
    assert len(found) > 10
    assert {path: modules for path, modules in found.items() if modules} == {}


# -- the pages


def anchors(page: Path) -> set[str]:
    """Return the anchors that GitHub generates for a page's headings."""
    text = re.sub(r"^```.*?^```", "", page.read_text(encoding="utf-8"), flags=re.M | re.S)
    heads = re.findall(r"^#+ +(.+?)\s*$", text, flags=re.M)
    return {re.sub(r"[^\w\- ]", "", head.lower()).replace(" ", "-") for head in heads}


def has_anchor(page: Path, anchor: str) -> bool:
    """Accept a heading, or a name under an object that the page generates. MkDocs checks those."""
    generated = re.findall(r"^::: (\S+)", page.read_text(encoding="utf-8"), flags=re.M)
    return anchor in anchors(page) or any(f"{anchor}.".startswith(f"{name}.") for name in generated)


def broken_links(page: Path) -> list[str]:
    """Return a page's links to missing files or headings."""
    broken = []
    for target in re.findall(r"\]\(([^)\s]+)\)", page.read_text(encoding="utf-8")):
        if re.match(r"[a-z]+:", target):
            continue
        file, _, anchor = target.partition("#")
        to = (page.parent / file).resolve() if file else page
        if not to.exists() or (anchor and not has_anchor(to, anchor)):
            broken.append(target)
    return broken


def test_a_broken_link_is_detected(tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    page.write_text(
        "# Here, there\n[a](page.md#here-there) [b](gone.md) [c](#nowhere) [d](https://x.y/z)"
    )
    assert broken_links(page) == ["gone.md", "#nowhere"]


def test_links_resolve() -> None:
    pages = [*ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md"), *(ROOT / "tests").rglob("*.md")]
    found = {str(page.relative_to(ROOT)): broken_links(page) for page in pages}
    assert len(found) > 10
    assert {page: links for page, links in found.items() if links} == {}
