"""An outage of a shared database server, as one process sees it."""

import contextlib
import select
import socket
import threading


class DatabasePort:
    """``url`` refuses connections until ``open()``, and then leads to the database's Unix socket."""

    def __init__(self, url):
        self._path = url.query.get("unix_socket") or f"{url.query['host']}/.s.PGSQL.5432"
        self._socket = socket.socket()
        self._socket.bind(("127.0.0.1", 0))
        self.url = url.set(host="127.0.0.1", port=self._socket.getsockname()[1], query={})

    def __enter__(self):
        return self

    def __exit__(self, *_):
        with self._socket, contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)  # This ends accept().

    def open(self):
        self._socket.listen()
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self):
        with contextlib.suppress(OSError):
            while True:
                client, _ = self._socket.accept()
                threading.Thread(target=self._forward, args=(client,), daemon=True).start()

    def _forward(self, client):
        with client, socket.socket(socket.AF_UNIX) as server, contextlib.suppress(OSError):
            client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            server.connect(self._path)
            routes = {client.fileno(): (client, server), server.fileno(): (server, client)}
            poll = select.poll()
            for descriptor in routes:
                poll.register(descriptor, select.POLLIN)
            while True:
                source, target = routes[poll.poll()[0][0]]
                if not (data := source.recv(65536)):
                    return
                target.sendall(data)
