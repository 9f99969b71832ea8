"""Remove the code that uses internals from a copy of a release's test files.

Deselecting tests would not be enough, because one import of a moved internal fails a whole file.
"""

import ast

from compat.previous.internals import imported_paths


def prune(suite):
    """Rewrite the suite's test files. Return the number of test functions that were removed."""
    modules = [module for module in suite.modules.values() if module.file.name.startswith("test_")]
    return sum(_prune_file(suite, module) for module in modules)


def _prune_file(suite, module):
    lines = module.file.read_text(encoding="utf-8").split("\n")
    removed = 0
    for statement in module.tree.body:
        if isinstance(statement, ast.ImportFrom):
            _replace(lines, statement, _public_import(suite, module, statement))
        elif suite.internal_in(module, statement):
            _replace(lines, statement, "")
            removed += getattr(statement, "name", "").startswith("test_")
    module.file.write_text("\n".join(lines), encoding="utf-8")
    return removed


def _public_import(suite, module, statement):
    paths = imported_paths(statement, module.name)
    kept = [each for each in statement.names if not suite.internal(paths[each.asname or each.name])]
    return ast.unparse(ast.ImportFrom(statement.module, kept, statement.level)) if kept else ""


def _replace(lines, statement, text):
    """Replace a statement, and keep the line numbers of the others."""
    first = min(node.lineno for node in [statement, *getattr(statement, "decorator_list", ())])
    lines[first - 1 : statement.end_lineno] = [text] + [""] * (statement.end_lineno - first)
