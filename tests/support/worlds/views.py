"""A transaction with a snapshot, for explored interleavings."""

import dataclasses

from fencepost._core import commands
from fencepost.cache import SourceView
from fencepost.cache.protocol import write
from support.worlds.cache import Source

NEVER_COMMITTED = 99


@dataclasses.dataclass
class Transaction(SourceView):
    """A view and its port. The local clock has another origin than the server's."""

    port: object
    time: float = 0.0
    began: float = 0.0
    written: bool = False

    def __getattr__(self, name):
        return getattr(self.port, name)

    async def read_clock(self):
        seconds, _ = await self.port.run(commands.read("TIME"))
        self.time = int(seconds) - 500.0

    async def run(self, call):
        reply = await self.port.run(call)
        if call.verb == "clock":
            await self.read_clock()
        return reply

    async def all(self, calls, return_exceptions=False):
        replies = await self.port.all(calls, return_exceptions)
        if calls[0].verb == "unchanged_for":
            await self.read_clock()
        return replies

    def now(self):
        return self.time

    def age(self):
        return self.time - self.began

    def has_written(self):
        return self.written


def tag_writer(world):
    def save():
        world.source.state = Source(2)

    async def work(io):
        await io.call(save)
        await write.invalidate_tags(io, world.ctx, ("g",))

    return work
