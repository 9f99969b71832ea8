"""The build for PyPI checks its tag, and gives the README and the metadata absolute addresses."""

import re
import runpy
import shutil
import sys
import tomllib
from pathlib import Path
from types import SimpleNamespace

import pytest

ROOT = Path(__file__).parents[2]
REPOSITORY = "https://example.com/owner/fencepost"
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
TAG = f"v{PROJECT['version']}"

tool = SimpleNamespace(**runpy.run_path(str(ROOT / "tools" / "build_release.py")))


@pytest.fixture
def source(tmp_path):
    for name in "README.md", "pyproject.toml":
        shutil.copy(ROOT / name, tmp_path)
    return tmp_path


def test_built_readme_needs_no_clone(source):
    tool.prepare(source, REPOSITORY, TAG)
    readme = (source / "README.md").read_text("utf-8")
    assert re.findall(r"\]\((?!https://|#).*?\)", readme) == []
    assert f"]({REPOSITORY}/blob/{TAG}/docs/guarantees/likes.md#the-loss-window)" in readme
    assert f"]({REPOSITORY}/raw/{TAG}/docs/images/campus.png)" in readme
    assert re.findall(r'pip install "(.*?)\[', readme) == ["fencepost"]
    assert len(tool.EXAMPLE.findall(readme)) == readme.count("```python") > 0


@pytest.mark.parametrize("suffix", ["", "/", ".git"])
def test_metadata_gains_only_the_urls(source, suffix):
    tool.prepare(source, REPOSITORY + suffix, TAG)
    project = tomllib.loads((source / "pyproject.toml").read_text("utf-8"))["project"]
    assert project.pop("urls")["Source"] == REPOSITORY
    assert project == PROJECT


def test_code_and_other_links_are_unchanged():
    text = "`f[0](x)` [a](https://example.org) [b](#limits)\n```py\nf[0](x)\n```"
    assert tool.with_absolute_links(text, REPOSITORY, TAG) == text


def test_tag_must_match_the_version(source):
    with pytest.raises(SystemExit, match=f"the tag must be {TAG}"):
        tool.prepare(source, REPOSITORY, "v0.0.1")


@pytest.mark.parametrize("address", ["git@example.com:a/b", "https://a:secret@example.com/a/b"])
def test_address_must_be_https_without_credentials(source, address):
    with pytest.raises(SystemExit, match="must have the form"):
        tool.prepare(source, address, TAG)


def test_every_program_must_print_what_the_readme_shows():
    readme = "```python\nprint({})\n```\n\n```text\n1\n```\n" * 2
    tool.check_examples(sys.executable, readme.format(1, 1))
    with pytest.raises(SystemExit, match="printed '2"):
        tool.check_examples(sys.executable, readme.format(1, 2))
