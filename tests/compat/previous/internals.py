"""The rule that decides which tests of a release use its internals.

A top-level statement of a test suite uses internals if it

- imports a name of fencepost that is not in the release's ``api.json``,
- uses or patches such a name, or a private attribute that fencepost defines, or
- refers to a helper, constant or fixture that uses internals.

The shared set-up in ``support`` and ``conftest.py`` is exempt, except for ``PROTOCOL_DRIVERS``. It
uses internals to build public objects, and counting that would leave out most tests.
"""

import ast
import functools
import json
import re
from importlib.util import resolve_name
from pathlib import Path

PROTOCOL_DRIVERS = (
    "jobs.conftest.driver",
    "likes.conftest.lab",
    "likes.conftest.make_lab",
    "support.explore.",
    "support.scripted.",
    "support.worlds.jobs.QueueDriver",
    "support.worlds.likes.Lab",
    "support.worlds.likes.lab_maker",
    "support.worlds.likes.without",
)
"""Prefixes of the shared helpers that hand protocols and scripts to a test."""
Definition = ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef


def public_paths(api_file):
    """Return the dotted path of each recorded name, and of the modules that contain it."""
    paths = set()
    for aliases in json.loads(api_file.read_text())["exports"]:
        for path in aliases.split():
            parts = re.split("[.:]", path)
            paths.update(".".join(parts[: end + 1]) for end in range(len(parts)))
    return paths


def module_name(file, root):
    return ".".join(file.relative_to(root).with_suffix("").parts).removesuffix(".__init__")


def imported_paths(statement, importer):
    """Map each name that an import statement of the module ``importer`` binds to its dotted path."""
    prefix = ""
    if isinstance(statement, ast.ImportFrom):
        source = "." * statement.level + (statement.module or "")
        prefix = resolve_name(source, importer.rpartition(".")[0]) + "."
    return {alias.asname or alias.name: prefix + alias.name for alias in statement.names}


def bound_names(statement):
    if isinstance(statement, Definition):
        return [statement.name]
    names = [node for node in ast.walk(statement) if isinstance(node, ast.Name)]
    return [name.id for name in names if isinstance(name.ctx, ast.Store)]


class Module:
    """One file of the suite."""

    def __init__(self, file: Path, root: Path):
        self.file = file
        self.name = module_name(file, root)
        self.tree = ast.parse(file.read_bytes())
        self.paths = {}
        for node in ast.walk(self.tree):
            if isinstance(node, ast.Import | ast.ImportFrom):
                self.paths |= imported_paths(node, self.name)
        for statement in self.tree.body:
            self.paths |= {name: f"{self.name}.{name}" for name in bound_names(statement)}

    def path_of(self, node):
        """Return the dotted path of a global name or of its attribute, or else None."""
        if isinstance(node, ast.Name):
            return self.paths.get(node.id)
        if isinstance(node, ast.Attribute) and (owner := self.path_of(node.value)):
            return f"{owner}.{node.attr}"
        return None


class Suite:
    """The tests of a release, in a folder that has its ``src`` and its ``tests``."""

    def __init__(self, tree, public):
        sources = list((tree / "src").rglob("*.py"))
        code = "\n".join(file.read_text(encoding="utf-8") for file in sources)
        self._private = set(re.findall(r"\b_[a-zA-Z]\w*", code)) - {"_asdict", "_exit", "_replace"}
        self._packages = {module_name(file, tree / "src") for file in sources}
        self._public = public
        modules = [Module(file, tree / "tests") for file in sorted(tree.glob("tests/**/*.py"))]
        self.modules = {module.name: module for module in modules}
        self._references = functools.cache(self._find_references)
        self._reasons = {}
        while self._spread():
            pass

    def internal_in(self, module, statement):
        """Return an internal name that a top-level statement uses, or None."""
        return next(filter(None, map(self.internal, self._references(module, statement))), None)

    def internal(self, path):
        """Return the internal name that a dotted path is or depends on, or None."""
        owner = path.rpartition(".")[0]
        if path in self._private or (owner in self._packages and path not in self._public):
            return path
        if path.startswith(PROTOCOL_DRIVERS):
            return path
        if path.startswith("support.") or "conftest." in path:
            return None
        return self._reasons.get(path) or (self.internal(owner) if owner else None)

    def _spread(self):
        """Mark the names that refer to a known internal one. Return whether there were new ones."""
        before = len(self._reasons)
        for module in self.modules.values():
            for name, path in module.paths.items():
                if reason := self.internal(path):
                    self._reasons.setdefault(f"{module.name}.{name}", reason)
            for statement in module.tree.body:
                if reason := self.internal_in(module, statement):
                    for name in bound_names(statement):
                        self._reasons.setdefault(f"{module.name}.{name}", reason)
        return len(self._reasons) > before

    def _find_references(self, module, statement):
        found = []
        for node in ast.walk(statement):
            found.append(module.path_of(node))
            match node:
                case ast.arg(arg=name):
                    found.append(self._fixture(module, name))
                case ast.Attribute(value=ast.Name("self")):
                    pass
                case ast.Attribute(attr=name):
                    found.append(name)
                case ast.Constant(str(text)) if re.fullmatch(r"fencepost(\.\w+){2,}", text):
                    found.append(text)
                case ast.Call(ast.Attribute(attr="setattr"), [owner, ast.Constant(name), _]):
                    found += [name, f"{module.path_of(owner)}.{name}"]
                case ast.Call(ast.Attribute(attr="usefixtures" | "getfixturevalue"), names):
                    found += [self._fixture(module, getattr(name, "value", "")) for name in names]
        if getattr(statement, "name", "").startswith("test_"):
            found.append(module.paths.get("pytestmark"))
            found += [module.paths[name] for name in _automatic_fixtures(module)]
        return list(dict.fromkeys(filter(None, found)))

    def _fixture(self, module, name):
        folders = module.name.split(".")[:-1]
        conftests = [".".join([*folders[:end], "conftest"]) for end in range(len(folders), -1, -1)]
        for place in filter(None, map(self.modules.get, [module.name, *conftests])):
            if name in place.paths:
                return place.paths[name]
        return None


@functools.cache
def _automatic_fixtures(module):
    return [
        statement.name
        for statement in module.tree.body
        for decorator in getattr(statement, "decorator_list", ())
        if "autouse=True" in ast.unparse(decorator)
    ]
