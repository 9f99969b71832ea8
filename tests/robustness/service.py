"""A campus service for the fleet. Usage: ``python -m robustness.service MODE serve …``.

With the mode ``automatic``, it saves likes as a site with the default options does. The mode
``broken-ack`` does the same with a mutated script. With ``dedicated``, other processes save them.
"""

import dataclasses
import sys

from fencepost import AsyncClient
from fencepost.cli import main
from robustness.flusher import break_ack


def configure_likes(mode):
    open_likes = AsyncClient.likes

    def likes(client, name, *, store, options):
        # The validator expects every acknowledged change in each read, so reads must fail in an outage.
        changes = {"on_down": "raise"}
        if mode != "dedicated":
            changes |= {"auto_flush": True, "pause_when_idle": True, "keep_warm": True}
        options = dataclasses.replace(options, **changes)
        opened = open_likes(client, name, store=store, options=options)
        if mode == "broken-ack":
            break_ack(opened)
        return opened

    AsyncClient.likes = likes


if __name__ == "__main__":
    configure_likes(sys.argv.pop(1))
    main()
