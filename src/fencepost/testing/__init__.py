"""Run the real protocols and the real scripts on a real server, in every order or in the one you choose.

    scenario = Scenario(
        actors={"reader": lambda io: read(io, …), "writer": lambda io: write(io, …)},
        environment={"x": expiry()},
        final=lambda view: …,
    )
    explore(scenario).check()                             # every order; prints a schedule that fails
    replay(scenario, "reader.claim writer.save writer.invalidate reader.publish")

    play = Play(client.port, reader=lambda io: status(io, …), writer=lambda io: set_like(io, …))
    play.run("reader.begin reader.snapshot writer.set reader.fill")

Every step that a protocol takes is named after its script, command or function; a schedule is a
line of such names, and replays for ever. See ``docs/explorer.md``.
"""

from fencepost import _moved
from fencepost.testing.due import AsyncDueJobs, DueJobs
from fencepost.testing.explorer.explore import Replayed, explore, replay
from fencepost.testing.explorer.reexecute import reexecute
from fencepost.testing.explorer.report import Finding, Found, Progress, Report
from fencepost.testing.explorer.sandbox import Sandbox, UndeclaredKey
from fencepost.testing.models.rows import Rows
from fencepost.testing.scratch import ScratchServer
from fencepost.testing.sim.environment import (
    Move,
    delete,
    expiry,
    failover,
    flush_all,
    restart_empty,
    script_flush,
    tick,
)
from fencepost.testing.sim.play import Play, PlayError
from fencepost.testing.sim.port import SimPort, Step
from fencepost.testing.sim.scenario import Faults, Scenario
from fencepost.testing.sim.world import Cell, ServerState, Stored, View

__all__ = [
    "AsyncDueJobs",
    "Cell",
    "DueJobs",
    "Faults",
    "Finding",
    "Found",
    "Move",
    "Play",
    "PlayError",
    "Progress",
    "Replayed",
    "Report",
    "Rows",
    "Sandbox",
    "Scenario",
    "ScratchServer",
    "ServerState",
    "SimPort",
    "Step",
    "Stored",
    "UndeclaredKey",
    "View",
    "delete",
    "expiry",
    "explore",
    "failover",
    "flush_all",
    "reexecute",
    "replay",
    "restart_empty",
    "script_flush",
    "tick",
]

_moved.register_loaded(__name__)
