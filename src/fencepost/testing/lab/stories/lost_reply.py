"""A reply is lost, and the request is sent again."""

from typing import Any
from urllib.parse import unquote

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from fencepost.client import Client
from fencepost.errors import OutcomeUnknown
from fencepost.testing.lab.designs.base import Design
from fencepost.testing.lab.story import Scene, Stage, Story, Verdict, fix, ours, usual, verdict
from fencepost.testing.proxy import Proxy
from fencepost.testing.sim.play import Play
from fencepost.testing.sim.port import SimPort

COMMAND = "INCRBY"


class Counter(Design):
    """A counter behind a proxy that will cut the connection before one reply."""

    def __init__(self, stage: Stage) -> None:
        super().__init__(stage)
        self.key = f"{stage.namespace}:count"
        self.proxy = stage.enter_context(Proxy(stage.url))

    def cut_reply(self) -> None:
        """The connection will break before the next increment's reply arrives."""
        self.proxy.fault("reply", COMMAND, "cut")

    def value(self) -> int:
        return int(self.stage.redis.get(self.key) or 0)

    def picture(self) -> dict[str, str]:
        return {
            "count": str(self.value()),
            f"{COMMAND}s that reached the server": str(self.proxy.count(COMMAND)),
        }


def _redis_py(stage: Stage, retries: bool) -> Scene:
    design = Counter(stage)
    options: dict[str, Any] = {} if retries else {"retry": Retry(NoBackoff(), 0)}
    if retries and redis.__version__.startswith("5."):  # Only later versions retry by default.
        options = {"retry": Retry(NoBackoff(), 3), "retry_on_error": [redis.ConnectionError]}
    path = unquote(design.proxy.url.removeprefix("unix://"))
    client: redis.Redis = stage.enter_context(redis.Redis(unix_socket_path=path, **options))

    def incr() -> int | str:
        """redis.incr(count), once"""
        try:
            return int(client.incr(design.key))
        except redis.ConnectionError as error:
            return f"{type(error).__name__}: the outcome is unknown"

    async def app(io: SimPort) -> Any:
        answer = await io.call(incr)
        if isinstance(answer, str):  # The application retries after an error.
            answer = await io.call(incr)
        return answer

    def check_result(play: Play) -> Verdict:
        if design.value() == 1:
            return Verdict(True, "one click counted 1")
        cause = (
            "the library retried automatically"
            if retries
            else "the application retried a request that had been applied"
        )
        return Verdict(False, f"one click counted {design.value()}: {cause}")

    return design.scene(check_result, world=design.steps("cut_reply"), app=app)


def _fencepost(stage: Stage) -> Scene:
    design = Counter(stage)
    client = Client.from_url(design.proxy.url, namespace=stage.namespace)
    stage.callback(client.close)

    def incr() -> int | str:
        """client.command("INCRBY", count, 1), once"""
        try:
            return int(client.command(COMMAND, design.key, 1))
        except OutcomeUnknown:
            return "OutcomeUnknown: check the state before retrying"

    def read() -> int:
        """GET the counter to detect whether an increment was applied."""
        return int(client.command("GET", design.key) or 0)

    async def app(io: SimPort) -> Any:
        before = await io.call(read)
        answer = await io.call(incr)
        if isinstance(answer, str) and await io.call(read) == before:
            answer = await io.call(incr)
        return answer

    def check_result(play: Play) -> Verdict:
        return verdict(
            design.value() == 1 and design.proxy.count(COMMAND) == 1,
            "one click counted 1: after OutcomeUnknown, the application checked instead of retrying",
            f"one click counted {design.value()}",
        )

    return design.scene(check_result, world=design.steps("cut_reply"), app=app)


STORY = Story(
    name="lost-reply",
    title="A reply is lost and the request is retried",
    sense=(
        "The server applies a command, but the connection breaks before the reply arrives. The "
        "client cannot tell this from a request that never arrived. Any retry then applies the "
        "command twice."
    ),
    columns=(
        usual(
            name="defaults",
            title="redis-py with automatic retries",
            schedule="world.cut_reply app.incr",
            scene=lambda stage: _redis_py(stage, retries=True),
        ),
        fix(
            name="no-retry",
            title="the application retries instead",
            schedule="world.cut_reply app.incr app.incr",
            scene=lambda stage: _redis_py(stage, retries=False),
        ),
        ours(
            title="separate errors for 'not sent' and 'outcome unknown'",
            schedule="world.cut_reply app.read app.incr app.read",
            scene=_fencepost,
        ),
    ),
)
