"""Finds the manual's examples, and runs one in two concurrent requests."""

import re
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

ROOT = Path(__file__).parents[2]


def blocks(page):
    return re.findall(r"```py(?:thon)?\n(.*?)```", page.read_text(encoding="utf-8"), re.DOTALL)


def example(page, part):
    (code,) = [block for block in blocks(ROOT / "docs" / page) if part in block]
    return code


def twice(request):
    """Start two requests together, and return their results."""
    start = threading.Barrier(2)

    def run(_):
        start.wait(60)
        return request()

    with ThreadPoolExecutor(2) as threads:
        return [*threads.map(run, range(2))]
