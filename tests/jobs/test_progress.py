"""The manual's recipe for progress, after a retry and a frozen worker."""

import re
import threading
from pathlib import Path
from types import SimpleNamespace

from fencepost.jobs import Cancel, Retry, this_job
from support.until import TIMEOUT, until_sync

PAGE = Path(__file__).parents[2] / "docs/recipes.md"


def recipe(title, replaced, replacement, **names):
    section = PAGE.read_text("utf-8").partition(f"\n## {title}\n")[2]
    source = re.search(r"```python\n(.*?)\nwith client", section, re.DOTALL)[1]
    assert replaced in source
    exec(re.sub(r"(?m)^client = .*", "", source).replace(replaced, replacement), names)
    return SimpleNamespace(**names)


def progress_recipe(client, write):
    title = "Show a job's progress"
    return recipe(title, "...  # Export the page.", "write(page)", client=client, write=write)


def test_progress_starts_again_with_a_retry_or_a_reused_id(client):
    def write(page):
        if page == 9:
            raise Retry(after=600)

    site = progress_recipe(client, write)
    site.export.named("done").send(2)
    site.export.named("retried").send(10)
    site.queue.worker().run(burst=True)
    assert site.progress_view("done")["percent"] == 100
    site.export.named("done").send(2)
    assert [site.progress_view(id)["percent"] for id in ("done", "retried")] == [0, 0]


def test_progress_ignores_an_attempt_that_has_lost_its_claim(client):
    attempts, thaw, end = [], threading.Event(), threading.Event()

    def write(page):
        if page == 1:
            attempts.append(this_job())
        is_first = this_job() is attempts[0]
        if page == (5 if is_first else 2):
            (thaw if is_first else end).wait(TIMEOUT)
        if is_first and page == 9:
            written.set()
            raise Cancel("stop")

    written = threading.Event()
    site = progress_recipe(client, write)
    job = site.export.named("export").send(10)
    with site.queue.worker():
        until_sync(lambda: site.progress_view("export")["percent"] == 40)
        job.cancel(running=True)
        site.export.named("export").send(10)
        with site.queue.worker():
            thaw.set()
            assert written.wait(TIMEOUT)
            until_sync(lambda: site.progress_view("export")["percent"] == 10)
            end.set()
