"""Demonstrations of well-known races on a real server.

Each ``Story`` runs one race against a common design, a common fix and fencepost::

    with ScratchServer() as server:
        for result in run(STORIES["last-unlike"], server.url):
            print(result.column.title, result.verdict.text)

``fencepost lab`` prints the results or writes them to an interactive page.

``story`` defines a race, and ``stories`` lists them. Each runs ``designs`` on a stage, and
``peers`` runs other libraries. ``terminal`` and ``page`` show the results.
"""

from collections.abc import Callable

from fencepost.testing.lab.story import Column, Performed, Stage, Story, perform


def run(
    story: Story, url: str, wanted: Callable[[Column], bool] = lambda column: column.kind != "peer"
) -> list[Performed]:
    """Run a race against each of its designs, in separate namespaces.

    Args:
        story: The race to run.
        url: A disposable server, such as a ``ScratchServer``. It may be flushed and reconfigured.
        wanted: Selects the designs. By default, third-party libraries are skipped.
    """
    performed = []
    for column in filter(wanted, (*story.columns, *story.peers)):
        with Stage(url) as stage:
            performed.append(perform(column, stage))
    return performed
