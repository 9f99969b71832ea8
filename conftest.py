"""Run every Python block of the README and the manual exactly as printed.

Each block runs as a program. The blocks of a page share one folder and one server, whose URL is in
``FENCEPOST_URL``. A block whose first line is ``# name.py`` is saved under that name, so later blocks
can import it. A ``text`` block directly after a Python block is its expected output.
"""

import os
import re
import sys
from contextlib import closing
from pathlib import Path

import pytest
from sybil import Sybil
from sybil.parsers.markdown import CodeBlockParser

from fencepost.server import start
from support import preloaded

pytest_plugins = [
    "support.crashes",
    "support.durations",
    "support.flushers",
    "support.garbage",
    "support.network.plugin",
    "support.shards",
    "support.timeouts",
]
COSTLY_LIBRARIES = ("sqlalchemy", "sqlalchemy.orm")


def pytest_xdist_auto_num_workers():
    """Start two workers per core, because tests spend much of their time waiting for servers."""
    return 2 * (os.cpu_count() or 1)


@pytest.fixture(scope="module")
def page_environment(tmp_path_factory):
    with closing(start(tmp_path_factory.mktemp("server"))) as server:
        env = {name: value for name, value in os.environ.items() if "FENCEPOST_" not in name}
        env["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{env['PATH']}"
        yield tmp_path_factory.mktemp("page"), env | {"FENCEPOST_URL": server.url}


def run_block(example):
    folder, env = example.namespace["page_environment"]
    # Parallel runs split a page among workers, so each block first runs any that it has missed.
    finished = example.namespace.setdefault(folder, set())
    for block in example.document:
        if block.line <= example.line and block.line not in finished:
            finished.add(block.line)
            run_program(block, folder, env)


def imports_of(code, folder):
    """Preload only libraries that a block imports, so that a forgotten import still fails it."""
    modules = set()
    sources = [code]
    while sources:
        for module in re.findall(r"^(?:from|import) (\w[\w.]*)", sources.pop(), re.MULTILINE):
            file = folder / f"{module.replace('.', '/')}.py"
            if module not in modules and file.exists():
                sources.append(file.read_text(encoding="utf-8"))
            modules.add(module)
    libraries = [name for name in COSTLY_LIBRARIES if name in modules]
    return preloaded.Preloaded(*preloaded.CLIENT.names, *libraries)


def run_program(block, folder, env):
    name = re.match(r"# ([\w/]+\.py)\n", block.parsed)
    file = folder / (name[1] if name else f"example_{block.line}.py")
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(block.parsed, encoding="utf-8")
    runner = ["-m", "pytest", "-q"] if file.name.startswith("test_") else []
    command = [sys.executable, *runner, file]
    result = imports_of(block.parsed, folder).run(
        command, cwd=folder, env=env, capture_output=True, text=True, timeout=110
    )
    assert result.returncode == 0, result.stdout + result.stderr
    following = block.document.text[block.end :]
    if expected := re.match(r"(?:```)?\s*```text\n(.*?)```", following, re.DOTALL):
        assert result.stdout == expected[1], result.stderr


pytest_collect_file = Sybil(
    parsers=[CodeBlockParser("python", run_block)],
    patterns=["README.md", "docs/*.md", "docs/*/*.md"],
    fixtures=["page_environment"],
).pytest()
