"""An embedded Valkey or Redis server that runs for as long as any process uses it.

::

    with start(".data") as server:
        client = Client.from_url(server.url)

The first process that calls ``start`` launches the server, and later ones join it. The server stops
when the last of them exits, even by SIGKILL. Its data stays on disk.

``launcher`` starts a ``supervisor``, which runs the ``binary``. ``directory`` and
``installation`` describe the data folder, and ``backup`` and ``restore`` copy it.
"""

from fencepost.server.binary import find_binary
from fencepost.server.launcher import EmbeddedServer, start

__all__ = ["EmbeddedServer", "find_binary", "start"]
