"""``fencepost record``: run a program and record the keys that its clients read."""

import contextlib
import importlib.util
import runpy
import shlex
import signal
import sys
from pathlib import Path

import click

from fencepost.cli.output import echo
from fencepost.cli.params import LocalPath
from fencepost.errors import Refused
lazy from fencepost.local.trace import Recorder


@click.command(context_settings={"ignore_unknown_options": True, "allow_interspersed_args": False})
@click.option(
    "--out",
    type=LocalPath(dir_okay=False, path_type=Path),
    default=Path("trace.u32le"),
    help="The trace file to write.",
)
@click.option(
    "--rate",
    type=click.FloatRange(0, 1, min_open=True),
    default=0.1,
    help="Fraction of the keys to sample. Pass the same value to `simulate --sampled`.",
)
@click.option(
    "--limit",
    type=click.IntRange(1),
    default=10_000_000,
    help="Maximum number of requests to record.",
)
@click.option(
    "--match",
    default="*",
    help="Record only Redis keys that match this glob, such as '*:cache:products:*'.",
)
@click.argument("program", nargs=-1, required=True, type=click.UNPROCESSED)
def record(out: Path, rate: float, limit: int, match: str, program: tuple[str, ...]) -> None:
    """Run PROGRAM and record the keys that it reads, for `fencepost simulate`.

    PROGRAM is a Python script or -m MODULE, followed by its arguments. Keys are stored as hashes
    that cannot be reversed, and the server is not involved. Child processes and near-cache hits are
    not recorded, so run a single process with near=None.
    """
    from fencepost.wire.recording import recording

    module = program[0] == "-m"
    arguments = list(program[1:] if module else program)
    if not arguments:
        raise click.UsageError("-m needs the name of a module")
    if not module and not Path(arguments[0]).is_file():
        raise click.ClickException(
            f"script {arguments[0]!r} not found; use -m NAME to run a module"
        )
    if module and not _module_exists(arguments[0]):
        raise click.ClickException(f"module {arguments[0]!r} not found")
    with contextlib.ExitStack() as stack:
        try:
            recorder = stack.enter_context(recording(out, rate, limit=limit, match=match))
        except (Refused, OSError) as error:
            raise click.ClickException(str(error)) from error
        stack.callback(_print_summary, recorder)
        _run(arguments, module=module)


def _module_exists(module: str) -> bool:
    sys.path.insert(0, str(Path.cwd()))
    try:
        # Looking up a submodule would import its package before the recording starts.
        return importlib.util.find_spec(module.partition(".")[0]) is not None
    finally:
        sys.path.pop(0)


def _run(arguments: list[str], *, module: bool) -> None:
    argv, path = sys.argv, list(sys.path)
    # The default SIGTERM action would exit without writing the buffered requests.
    previous_handler = signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    try:
        sys.argv = arguments
        sys.path.insert(0, str(Path.cwd() if module else Path(arguments[0]).resolve().parent))
        if module:
            runpy.run_module(arguments[0], run_name="__main__", alter_sys=True)
        else:
            runpy.run_path(arguments[0], run_name="__main__")
    except KeyboardInterrupt:
        click.echo("interrupted", err=True)
    finally:
        signal.signal(signal.SIGTERM, previous_handler)
        sys.argv, sys.path[:] = argv, path


def _print_summary(recorder: Recorder) -> None:
    recorder.close()
    path = shlex.quote(str(recorder.path))
    echo(
        f"Recorded {recorder.written:,} requests for {recorder.rate * 100:g}% of the keys.",
        err=True,
    )
    echo(
        f"Next: fencepost simulate {path} --sampled {recorder.rate:g} --requests {recorder.seen}",
        err=True,
    )
