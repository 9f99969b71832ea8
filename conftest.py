"""Run every Python block of the README and the manual exactly as printed.

Each block runs as a program. The blocks of a page share one folder and one server, whose URL is in
``FENCEPOST_URL``. A block whose first line is ``# name.py`` is saved under that name, so later blocks
can import it. A ``text`` block directly after a Python block is its expected output.

A ``sh`` block runs only if it has such an output. Each of its lines is one call of ``python`` or
``fencepost``. A block that starts with ``# pytest.ini`` configures the tests of its page.
"""

import os
import re
import shlex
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
    "support.following",
    "support.garbage",
    "support.network.plugin",
    "support.open_files",
    "support.shards",
    "support.timeouts",
    "support.turns",
]
COSTLY_LIBRARIES = ("sqlalchemy", "sqlalchemy.orm")
PROGRAMS = {"python": [sys.executable], "fencepost": [sys.executable, "-m", "fencepost"]}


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
            is_shell = block.document.text.startswith("```sh", block.start)
            output, errors = (run_commands if is_shell else run_program)(block, folder, env)
            if expected := expected_output(block.document, block):
                assert output == expected, errors


def expected_output(document, block):
    found = re.match(r"(?:```)?\s*```text\n(.*?)```", document.text[block.end :], re.DOTALL)
    return found and found[1]


def shell_blocks_with_output(document):
    blocks = CodeBlockParser("sh", run_block)(document)
    return [block for block in blocks if expected_output(document, block)]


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
    if ini := re.search(r"```ini\n(# pytest\.ini\n.*?)```", block.document.text, re.DOTALL):
        (folder / "pytest.ini").write_text(ini[1], encoding="utf-8")
    runner = ["-m", "pytest", "-q", "--strict-config"] if file.name.startswith("test_") else []
    return run(imports_of(block.parsed, folder), [sys.executable, *runner, file], folder, env)


def run_commands(block, folder, env):
    results = []
    for line in block.parsed.splitlines():
        program, *arguments = shlex.split(line, comments=True)
        results.append(run(preloaded.WORKER, [*PROGRAMS[program], *arguments], folder, env))
    outputs, errors = zip(*results, strict=True)
    return "".join(outputs), "".join(errors)


def run(imports, command, folder, env):
    result = imports.run(command, cwd=folder, env=env, capture_output=True, text=True, timeout=110)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout, result.stderr


pytest_collect_file = Sybil(
    parsers=[CodeBlockParser("python", run_block), shell_blocks_with_output],
    patterns=["README.md", "docs/*.md", "docs/*/*.md"],
    fixtures=["page_environment"],
).pytest()
