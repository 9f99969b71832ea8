"""MkDocs hooks. They add the changelog to the site, and let its search work from disk."""

import json
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files

WORKER_SHIM = "search/worker_shim.js"
# A browser starts no web worker from a file: URL, but it does from a blob of the same code.
WORKER_FROM_BLOB = """
if (location.protocol === "file:") {
  window.Worker = class extends Worker {
    constructor() {
      super(URL.createObjectURL(new Blob([%s], {type: "text/javascript"})));
    }
  };
}
"""


def on_config(config: MkDocsConfig) -> None:
    """Replace the shim that the ``offline`` plugin would load from the internet."""
    config.extra["polyfills"] = [WORKER_SHIM]


def on_post_build(config: MkDocsConfig) -> None:
    """Write the shim, which holds the theme's search worker. The site has no other worker."""
    site = Path(config.site_dir)
    (worker,) = site.glob("assets/javascripts/workers/search.*.js")
    code = json.dumps(worker.read_text(encoding="utf-8"))
    (site / WORKER_SHIM).write_text(WORKER_FROM_BLOB % code, encoding="utf-8")


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Add the changelog as a page, with its links made relative to the manual."""
    text = (Path(__file__).parents[1] / "CHANGELOG.md").read_text(encoding="utf-8")
    files.append(File.generated(config, "changelog.md", content=text.replace("](docs/", "](")))
    return files


def on_page_markdown(markdown: str, **_: object) -> str:
    """Point links to the repository's changelog at its page in the site."""
    return markdown.replace("](../CHANGELOG.md", "](changelog.md")
