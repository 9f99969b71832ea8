"""Build the wheel and the sdist of the current commit for PyPI, and try the wheel.

The build runs in a copy, whose README and metadata get the repository's address. It uploads nothing.
"""

import argparse
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
INSTALL = re.compile(r'pip install "\.(?P<extras>\[[\w,-]+\])"')
FROM_A_CLONE = "Install fencepost from the clone."
# Code is matched first, so that `handlers[name](event)` is not taken for a link.
CODE_OR_LINK = re.compile(
    r"```.*?```|`[^`]*`|(?P<label>!?\[[^\]]*\])\((?P<target>[^)\s]+)\)", re.DOTALL
)
EXAMPLE = re.compile(r"```python\n(?P<program>[^`]*)```\s*```text\n(?P<output>[^`]*)```")


def with_absolute_links(readme: str, repository: str, tag: str) -> str:
    """Point relative links and images at the tag's files on GitHub."""

    def replace(match: re.Match[str]) -> str:
        label, target = match.group("label", "target")
        if target is None or re.match(r"[a-z]+:|#", target):
            return match[0]
        view = "raw" if label.startswith("!") else "blob"
        return f"{label}({repository}/{view}/{tag}/{target})"

    return CODE_OR_LINK.sub(replace, readme)


def with_install_by_name(readme: str) -> str:
    """Replace the instructions for a clone with those for PyPI."""
    if FROM_A_CLONE not in readme or not INSTALL.search(readme):
        sys.exit(f'README.md must contain {FROM_A_CLONE!r} and pip install ".[EXTRAS]"')
    readme = readme.replace(FROM_A_CLONE, "Install fencepost from PyPI.")
    return INSTALL.sub(r'pip install "fencepost\g<extras>"', readme)


def project_urls(repository: str, tag: str) -> str:
    """Return the table of URLs for ``pyproject.toml``."""
    return f"""
[project.urls]
Source = "{repository}"
Documentation = "{repository}/blob/{tag}/docs/index.md"
Changelog = "{repository}/blob/{tag}/CHANGELOG.md"
Issues = "{repository}/issues"
"""


def prepare(source: Path, repository: str, tag: str) -> None:
    """Check the tag against a copy of the source, and rewrite its README and metadata."""
    repository = repository.rstrip("/").removesuffix(".git")
    if not re.fullmatch(r"https://[\w.:-]+(/[\w.-]+)+", repository):
        sys.exit("the repository's address must have the form https://HOST/OWNER/NAME")

    pyproject = source / "pyproject.toml"
    metadata = pyproject.read_text("utf-8")
    version = tomllib.loads(metadata)["project"]["version"]
    if tag != f"v{version}":
        sys.exit(f"the committed version is {version}, so the tag must be v{version}, got {tag!r}")
    pyproject.write_text(metadata + project_urls(repository, tag), "utf-8")

    readme = source / "README.md"
    text = with_absolute_links(readme.read_text("utf-8"), repository, tag)
    readme.write_text(with_install_by_name(text), "utf-8")


def install(wheel: Path, readme: str, environment: Path) -> Path:
    """Install the wheel with only the README's extras, and return the environment's Python."""
    python = environment / "bin" / "python"
    extras = INSTALL.findall(readme)[0]
    run(sys.executable, "-m", "venv", environment)
    run(python, "-I", "-m", "pip", "install", "--quiet", "--no-compile", f"{wheel}{extras}")
    return python


def check_examples(python: Path, readme: str) -> None:
    """Run each program of the README in an empty folder, and compare its output."""
    examples = EXAMPLE.findall(readme)
    if not examples:
        sys.exit("README.md must contain a python block, followed by its output")
    for program, output in examples:
        with tempfile.TemporaryDirectory() as folder:
            command = [str(python), "-I", "-c", program]
            printed = subprocess.check_output(command, cwd=folder, text=True, timeout=120)
        if printed != output:
            sys.exit(f"a program of the README printed {printed!r} instead of {output!r}")


def run(*command: str | Path, cwd: Path = ROOT) -> None:
    """Run a command, and raise if it fails."""
    subprocess.run(command, cwd=cwd, check=True)


def main() -> None:
    """Leave the files in the output folder only if every check has passed."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("tag", help="v and the version, such as v1.0.0")
    parser.add_argument("repository", help="the https address of the repository on GitHub")
    parser.add_argument("--out", type=Path, default=ROOT / "dist", help="default: dist")
    args = parser.parse_args()

    with tempfile.TemporaryDirectory() as folder:
        archive = Path(folder, "source.tar")
        source = Path(folder, "source")
        run("git", "archive", "--prefix=source/", "--output", archive, "HEAD")
        run("tar", "-xf", archive, "-C", folder)
        readme = (source / "README.md").read_text("utf-8")
        prepare(source, args.repository, args.tag)
        run(sys.executable, "-m", "hatchling", "build", cwd=source)
        (wheel,) = source.glob("dist/*.whl")
        check_examples(install(wheel, readme, Path(folder, "environment")), readme)
        shutil.copytree(source / "dist", args.out, dirs_exist_ok=True)
    print(f"The wheel runs the README's programs. The files are in {args.out}.")


if __name__ == "__main__":
    main()
