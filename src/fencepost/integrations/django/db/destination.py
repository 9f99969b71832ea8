"""Notices that a database's address leads to another server, as after a change of DNS or a proxy.

Only a new connection can show that, and a read must not wait for one. The ORM opens new connections
anyway, so they are asked which server they have reached. A process whose ORM does not connect opens
one for this purpose. Pooled connections stay open for as long as the answer stays the same.
"""

from __future__ import annotations

import contextlib
import math
import threading
import time
from collections.abc import Callable
from typing import Any, Final

from django.db.backends.signals import connection_created

from fencepost._core import uwsgi
from fencepost.sql.connections.watchdog import Wait

CHECK_INTERVAL = 10.0
"""Seconds for which an answer stays valid, in addition to ``CONN_MAX_AGE``."""
# The user is included, because rotated credentials can leave the old role without privileges.
_POSTGRES: Final = (
    "SELECT extract(epoch FROM pg_postmaster_start_time()), current_database(), session_user"
)
_MYSQL: Final = "SELECT @@hostname, @@port, @@server_id, DATABASE(), CURRENT_USER()"


class Destination:
    """Tracks the server that new connections of one database alias reach.

    Args:
        template: A Django connection with the alias and its settings.
        connect: Opens another Django connection.

    Attributes:
        identity: The latest answer, or None before the pool's first connection.
    """

    def __init__(self, template: Any, connect: Callable[[], Any]) -> None:
        self.identity: object = None
        self._database = (template.alias, template.settings_dict["NAME"])
        self._connect = connect
        max_age = template.settings_dict["CONN_MAX_AGE"]
        self._max_age = math.inf if max_age is None else max_age
        self._answered_at = math.inf
        self._started_at = -math.inf
        connection_created.connect(self._on_connection)

    def ask(self, wrapper: Any) -> object:
        """Record and return the identity of the server that a new connection has reached."""
        identity: object
        try:
            # The driver's cursor keeps the query out of the project's query counts.
            with Wait(wrapper.connection), wrapper.connection.cursor() as cursor:
                cursor.execute(_MYSQL if wrapper.vendor == "mysql" else _POSTGRES)
                identity = cursor.fetchone()
        except wrapper.Database.Error:
            identity = object()  # It equals no other, so each check replaces the connections.
        if not wrapper.autocommit:
            with contextlib.suppress(wrapper.Database.Error):  # The next statement reports it.
                wrapper.connection.rollback()
        self.identity = identity
        self._answered_at = time.monotonic()
        return identity

    def check(self) -> None:
        """Ask through a new connection, unless the latest answer is still valid."""
        if not self._has_expired(self._answered_at):
            return
        self._started_at = time.monotonic()
        try:
            wrapper = self._connect()
            with contextlib.closing(wrapper.connection):
                self.ask(wrapper)
        except Exception:  # A server that refuses new connections may still serve the open ones.
            self._answered_at = time.monotonic()

    def check_in_background(self) -> None:
        """Run ``check`` without waiting for it."""
        if self._has_expired(max(self._answered_at, self._started_at)) and not uwsgi.is_loading():
            self._started_at = time.monotonic()
            with contextlib.suppress(RuntimeError):  # The interpreter is exiting.
                threading.Thread(target=self.check, name="fencepost-database", daemon=True).start()

    def _has_expired(self, since: float) -> bool:
        return time.monotonic() - since >= self._max_age + CHECK_INTERVAL

    def _on_connection(self, connection: Any, **_: object) -> None:
        if (connection.alias, connection.settings_dict["NAME"]) != self._database:
            return
        if connection.allow_thread_sharing or not connection.autocommit:
            return  # It is fencepost's own, or another receiver may have opened a transaction.
        # Asking early keeps the answer valid throughout the request that has connected.
        if time.monotonic() - self._answered_at >= CHECK_INTERVAL / 2:
            self.ask(connection)
