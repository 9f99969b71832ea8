"""A campus service for the fleet. Usage: ``python -m robustness.service MODE serve …``.

With the mode ``automatic``, it saves likes as a site with the recommended defaults does. The mode
``broken-ack`` does the same with a mutated script. With ``dedicated``, other processes save them.
"""

import dataclasses
import sys

from fencepost._core.defaults import VERSIONS

from fencepost import AsyncClient
from fencepost.cli import main
from robustness.flusher import break_ack


def flush_automatically(*, broken_ack):
    open_likes = AsyncClient.likes

    def likes(client, name, *, store, options):
        options = dataclasses.replace(
            options, auto_flush=True, pause_when_idle=True, keep_warm=True
        )
        opened = open_likes(client, name, store=store, options=options)
        if broken_ack:
            break_ack(opened)
        return opened

    AsyncClient.likes = likes


if __name__ == "__main__":
    # The validator expects every acknowledged change in each read, so reads must fail in an outage.
    del VERSIONS["0.5"]["likes"]["on_down"]
    mode = sys.argv.pop(1)
    if mode != "dedicated":
        flush_automatically(broken_ack=mode == "broken-ack")
    main()
