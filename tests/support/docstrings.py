"""Find the examples in fencepost's docstrings, and run them as doctests."""

import ast
import doctest
import functools
import importlib
from pathlib import Path

import pytest

import fencepost

PACKAGE = Path(fencepost.__file__).parent
DEFINITIONS = (ast.ClassDef, ast.FunctionDef, ast.AsyncFunctionDef)
MAX_LINES = 6


def each_example(*, django):
    """Parametrize ``example`` over Django's docstrings, which need settings, or over all others."""
    examples = [each for each in _find() if (".django" in each.name) is django]
    assert examples
    return pytest.mark.parametrize("example", examples, ids=lambda each: each.name)


def run(example, fixtures):
    """Run an example with the given names, and with the function or class that it documents."""
    assert sum(step.source.count("\n") for step in example.examples) <= MAX_LINES
    module, _, path = example.name.partition(":")
    name = path.partition(".")[0]
    example.globs = {"__name__": "example", **fixtures}
    if name:
        example.globs[name] = getattr(importlib.import_module(module), name)
    report = []
    result = doctest.DocTestRunner(verbose=False).run(example, out=report.append, clear_globs=False)
    if client := example.globs.get("client"):
        client.close()  # The example may have created its own.
    example.globs.clear()
    assert not result.failed, "".join(report)


@functools.cache
def _find():
    """Read the source, because importing every module would need settings and take seconds."""
    found = []
    for file in sorted(PACKAGE.rglob("*.py")):
        source = file.read_text(encoding="utf-8")
        if ">>> " in source:
            found += _examples_in(ast.parse(source), file, [])
    return found


def _examples_in(node, file, path):
    text = ast.get_docstring(node) or ""
    if ">>> " in text:
        module = ".".join(file.relative_to(PACKAGE.parent).with_suffix("").parts)
        name = f"{module.removesuffix('.__init__')}:{'.'.join(path)}"
        yield doctest.DocTestParser().get_doctest(
            text, {}, name, str(file), node.body[0].lineno - 1
        )
    for child in node.body:
        if isinstance(child, DEFINITIONS):
            yield from _examples_in(child, file, [*path, child.name])
