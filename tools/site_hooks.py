"""MkDocs hooks. They add the changelog, which lives outside ``docs``, to the site."""

from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Add the changelog as a page, with its links made relative to the manual."""
    text = (Path(__file__).parents[1] / "CHANGELOG.md").read_text(encoding="utf-8")
    files.append(File.generated(config, "changelog.md", content=text.replace("](docs/", "](")))
    return files


def on_page_markdown(markdown: str, **_: object) -> str:
    """Point links to the repository's changelog at its page in the site."""
    return markdown.replace("](../CHANGELOG.md", "](changelog.md")
