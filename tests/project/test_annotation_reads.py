"""Only ``hints.py`` evaluates annotations. Elsewhere, an import under ``TYPE_CHECKING`` would raise."""

import ast
from pathlib import Path

import pytest

import fencepost

PACKAGE = Path(fencepost.__file__).parent
READERS = {
    "annotationlib.get_annotations",
    "inspect.Signature.from_callable",
    "inspect.get_annotations",
    "inspect.getcallargs",
    "inspect.getfullargspec",
    "inspect.signature",
    "msgspec.structs.fields",
    "typing.get_type_hints",
}
ATTRIBUTES = {"__annotations__", "__value__"}


def annotation_reads(source: str) -> list[int]:
    """Return the numbers of the lines that import or use something that evaluates annotations."""
    lines = []
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.ImportFrom):
            if any(f"{node.module}.{alias.name}" in READERS for alias in node.names):
                lines.append(node.lineno)
        elif isinstance(node, ast.Attribute) and (
            node.attr in ATTRIBUTES or ast.unparse(node) in READERS
        ):
            lines.append(node.lineno)
    return lines


@pytest.mark.parametrize(
    "source",
    ["inspect.signature(f).bind()", "from typing import get_type_hints", "f.__annotations__"],
)
def test_a_read_is_detected(source):
    assert annotation_reads(source) == [1]


def test_only_one_module_evaluates_annotations():
    words = {name.rpartition(".")[2] for name in READERS} | ATTRIBUTES
    sources = {path: path.read_text(encoding="utf-8") for path in PACKAGE.rglob("*.py")}
    found = {
        path.relative_to(PACKAGE).as_posix()
        for path, source in sources.items()
        if any(word in source for word in words) and annotation_reads(source)
    }
    assert found == {"_serialization/hints.py"}, "use lazy_signature() or resolve_hints()"
