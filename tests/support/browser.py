"""A real Chromium for tests of pages."""

import shutil
from contextlib import closing, contextmanager

from support.require import require

FLAGS = [
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
]


@contextmanager
def open_browser():
    """Launch Chromium. Its headless shell is preferred, because it opens pages with less CPU."""
    chromium = shutil.which("chromium-headless-shell") or shutil.which("chromium")
    require("browser", chromium is not None)
    from playwright.sync_api import sync_playwright

    with (
        sync_playwright() as playwright,
        closing(playwright.chromium.launch(executable_path=chromium, args=FLAGS)) as browser,
    ):
        yield browser
