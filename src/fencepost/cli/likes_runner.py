"""Opens the like cache or write-behind writer for a command, and runs it on either API."""

import asyncio
import contextlib
import inspect
import os
import traceback
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import Future, ThreadPoolExecutor, wait
from typing import Any

import click

from fencepost._core import platforms
from fencepost._core.port import run_sync
from fencepost.cli.campus import make_settings, missing_extras_error
from fencepost.cli.output import echo, printable
from fencepost.cli.params import load_object
from fencepost.errors import FencepostError
lazy from fencepost.likes import AsyncLikes, AsyncReactions, Likes, Reactions

type AnyLikes = AsyncLikes | Likes | AsyncReactions | Reactions

type Action[T] = Callable[[T], Awaitable[int | None]]
"""The work of a command. It returns the exit status, or None for 0."""


async def call(method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Await a method of ``AsyncLikes``, or run a method of ``Likes`` in a thread."""
    if inspect.iscoroutinefunction(method):
        return await method(*args, **kwargs)
    return await asyncio.to_thread(method, *args, **kwargs)


async def run_for[T](cache: AnyLikes, work: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine over the port of a like cache. That of a sync one blocks, so it gets a thread."""
    if inspect.iscoroutinefunction(cache.backlog):
        return await work
    return await asyncio.to_thread(run_sync, work)


def run_command(action: Action[AnyLikes], options: dict[str, Any]) -> None:
    """Run ``action`` on the like cache that ``options`` select, and exit with its result."""
    run_on(lambda stack: open_likes(stack, options.pop("app"), options), action)


def run_on[T](
    open_target: Callable[[contextlib.AsyncExitStack], Awaitable[T]], action: Action[T]
) -> None:
    """Run ``action`` on the object that ``open_target`` returns, and exit with its result."""

    async def main() -> int:
        code, failure, executor = 1, None, _TrackingExecutor()
        asyncio.get_running_loop().set_default_executor(executor)
        try:
            async with contextlib.AsyncExitStack() as stack:
                code = await action(await open_target(stack)) or 0
        except click.ClickException as error:
            failure = error
        except click.Abort:
            failure = click.ClickException("nothing was changed")
        except FencepostError as error:
            failure = click.ClickException(printable(error))
        except _database_errors() as error:
            first_line = str(error).partition("\n")[0]
            failure = click.ClickException(f"database error: {printable(first_line)}")
        except Exception:
            traceback.print_exc()
        finally:
            if wait(list(executor.running), 1.0).not_done:
                # A normal exit would wait for the thread that is stuck in the database.
                if failure is not None:
                    failure.show()
                os._exit(code)
        if failure is not None:
            raise failure
        return code

    if code := platforms.run_on_selector_loop(main()):
        raise SystemExit(code)


class _TrackingExecutor(ThreadPoolExecutor):
    """A thread pool that exposes its unfinished calls."""

    def __init__(self) -> None:
        super().__init__()
        self.running: set[Future[Any]] = set()

    def submit(self, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        future = super().submit(fn, *args, **kwargs)
        self.running.add(future)
        future.add_done_callback(self.running.discard)
        return future


def _database_errors() -> tuple[type[Exception], ...]:
    try:
        from sqlalchemy.exc import SQLAlchemyError
    except ImportError:  # A custom store does not need SQLAlchemy.
        return ()
    return (SQLAlchemyError,)


def like_types() -> tuple[type, ...]:
    """Return the classes of like caches and reaction caches, which are slow to import."""
    return AsyncLikes, Likes, AsyncReactions, Reactions


async def open_likes(
    stack: contextlib.AsyncExitStack, app: str | None, options: dict[str, Any]
) -> AnyLikes:
    """Return the like cache that ``--app`` names, or that of campus."""
    if app is None:
        settings = make_settings(**options)
        try:
            from fencepost.campus.connections import likes_of
        except ImportError as error:
            raise missing_extras_error(error) from error
        own = await stack.enter_async_context(likes_of(settings))
        note = (
            f"note: this command acts on the like cache {own.name!r} of campus, the bundled service, "
            f"in namespace {own.namespace!r}. For your site's own likes, pass --app package.module:name"
        )
        if not click.get_current_context().params.get("as_json"):  # A terminal merges both streams.
            echo(note, err=True)
        return own
    likes: AnyLikes = await open_app(stack, app, *like_types())
    return likes


async def open_app(stack: contextlib.AsyncExitStack, app: str, *types: type) -> Any:
    """Return the object that ``--app`` names. It must have one of the given types."""
    target = load_object(app)
    if callable(target):
        target = target()
    if inspect.isawaitable(target):
        target = await target
    target = await enter(stack, target)
    if not isinstance(target, types):
        expected = " or ".join(kind.__name__ for kind in types)
        raise click.ClickException(f"--app {app} is {type(target).__name__}, not {expected}")
    return target


async def enter(stack: contextlib.AsyncExitStack, target: Any) -> Any:
    """Enter a sync or async context manager. Return any other object unchanged."""
    if hasattr(target, "__aenter__"):
        return await stack.enter_async_context(target)
    return stack.enter_context(target) if hasattr(target, "__enter__") else target
