"""HTTP clients that like, unlike and read, and record every response."""

from __future__ import annotations

import contextlib
import http.client
import json
import random
import threading
from collections.abc import Callable, Sequence
from typing import Any, Self

from robustness.model import Mark, Op, Outcome

TIMEOUT = 60.0
"""Seconds that a healed fleet may take to respond."""

_DOCUMENTED_ERRORS: dict[str, Outcome] = {
    "unavailable": "refused",
    "overloaded": "refused",
    "outcome-unknown": "unknown",
    "database-unavailable": "unknown",
}


class Client:
    """A client that sends sequential requests for its own three users.

    Args:
        number: Makes the user names unique.
        port_of: Returns a service's current port, which changes when it restarts.
        items: The item ids.
        seed: The random seed for its requests.
        services: The number of services.
    """

    def __init__(
        self,
        number: int,
        port_of: Callable[[int], int],
        items: Sequence[int],
        seed: int,
        services: int = 2,
    ) -> None:
        self.history: list[Op | Mark] = []
        self.unexpected: list[str] = []
        self.answers = 0
        self._users = [f"c{number}u{user}" for user in range(3)]
        self._port_of = port_of
        self._services = services
        self._items = items
        self._rng = random.Random(f"{seed}:{number}")
        self._connections: dict[int, http.client.HTTPConnection] = {}
        self._state: dict[tuple[int, str], bool] = {}

    def run(self, stopped: Callable[[], bool], answered: Callable[[], None]) -> None:
        """Send requests until stopped, and retry each write until it succeeds."""
        try:
            while not stopped():
                pair = (self._rng.choice(self._items), self._rng.choice(self._users))
                if self._rng.random() < 0.4:
                    self._request(*pair, None)
                else:
                    want = not self._state.get(pair, False)
                    self._state[pair] = want
                    while self._request(*pair, want) != "ok" and not stopped():
                        threading.Event().wait(0.05)
                answered()
        finally:
            self._disconnect()

    def read_all(self) -> None:
        """Read every like once, to determine states that a data loss left unknown."""
        for item in self._items:
            for user in self._users:
                self._request(item, user, None)
        self._disconnect()

    def _disconnect(self) -> None:
        for connection in self._connections.values():
            connection.close()
        self._connections.clear()

    def _request(self, item: int, user: str, want: bool | None) -> Outcome:
        service = self._rng.randrange(self._services)
        path = f"/api/activities/{item}"
        if want is None:
            method, path = "GET", f"{path}?user={user}"
        else:
            method, path = ("PUT" if want else "DELETE"), f"{path}/likes/{user}"
        status, body = 0, {}
        try:
            status, body = self._send(service, method, path)
        except (OSError, http.client.HTTPException, ValueError) as error:
            body = {"detail": f"{type(error).__name__}: {error}"}
            if service in self._connections:
                self._connections.pop(service).close()
        outcome = self._outcome(status, body)
        detail = f"{method} {path} at service {service}: {status} {body.get('detail', '')}"
        if outcome is None:
            self.unexpected.append(detail)
            outcome = "unknown"
        self.answers += outcome == "ok"
        self.history.append(Op(item, user, want, outcome, body.get("liked"), detail))
        return outcome

    def _send(self, service: int, method: str, path: str) -> tuple[int, dict[str, Any]]:
        connection = self._connections.get(service)
        if connection is None:
            connection = http.client.HTTPConnection(
                "127.0.0.1", self._port_of(service), timeout=TIMEOUT
            )
            self._connections[service] = connection
        connection.request(method, path)
        answer = connection.getresponse()
        return answer.status, json.loads(answer.read())

    def _outcome(self, status: int, body: dict[str, Any]) -> Outcome | None:
        """Classify a response. Return None if the API does not document it."""
        if status == 200:
            return "ok"
        if status == 0:  # The connection failed without a response.
            return "unknown"
        slug = str(body.get("type", "")).removeprefix("/problems/")
        return _DOCUMENTED_ERRORS.get(slug) if status == 503 and "retry_after" in body else None


class Traffic:
    """Runs each client in its own thread."""

    def __init__(self, clients: Sequence[Client]) -> None:
        self.clients = clients
        self._changed = threading.Condition()
        self._stop = threading.Event()
        self._awake = threading.Event()
        self._awake.set()
        self._errors: list[BaseException] = []
        self._threads = [
            threading.Thread(target=self._run, args=(client,), daemon=True) for client in clients
        ]

    def _run(self, client: Client) -> None:
        try:
            client.run(self._stop.is_set, self._answered)
        except BaseException as error:
            self._errors.append(error)
            self._answered()

    def _answered(self) -> None:
        with self._changed:
            self._changed.notify_all()
        self._awake.wait()

    @contextlib.contextmanager
    def asleep(self):
        """Start no request during the block."""
        self._awake.clear()
        try:
            yield
        finally:
            self._awake.set()

    def mark(self, kind: Any) -> None:
        """Append a mark to every client's history."""
        for client in self.clients:
            client.history.append(Mark(kind))

    def wait_for_progress(self, answers: int = 3) -> None:
        """Wait until every client has received ``answers`` more successful responses."""
        goals = [client.answers + answers for client in self.clients]

        def progressed() -> bool:
            return bool(self._errors) or all(
                client.answers >= goal for client, goal in zip(self.clients, goals, strict=True)
            )

        with self._changed:
            arrived = self._changed.wait_for(progressed, TIMEOUT)
        if self._errors:
            raise self._errors[0]
        last = [client.history[-1] if client.history else None for client in self.clients]
        assert arrived, f"clients made no progress after recovery; last requests: {last}"

    def stop(self, *, read_all: bool = True) -> None:
        """Finish the requests in flight, and optionally read every like once."""
        self._stop.set()
        for thread in self._threads:
            thread.join(TIMEOUT)
            assert not thread.is_alive(), "a request got no answer"
        for client in self.clients if read_all else ():
            client.read_all()

    def __enter__(self) -> Self:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *exc: object) -> None:
        self._stop.set()
        for thread in self._threads:
            thread.join(TIMEOUT)
