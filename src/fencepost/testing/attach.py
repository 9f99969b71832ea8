"""Point an application's own client at a test server, and reset what its features remember."""

# ruff: noqa: SLF001

import asyncio
import functools
import inspect
from collections.abc import Callable, Coroutine, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final
from weakref import WeakKeyDictionary

from fencepost._core.aio import AsyncPort
from fencepost._core.sync import SyncPort
from fencepost._serialization.hints import lazy_signature
from fencepost.cache.engine.base import CacheBase
from fencepost.cache.write_behind import AsyncWriteBehind, WriteBehind
from fencepost.client import AsyncClient, Client
from fencepost.errors import Refused
from fencepost.likes import AsyncReactions, LikeStore, Reactions
from fencepost.likes.base import LikesBase, engine_of, require_kinds, require_likes, set_engine
from fencepost.lock.fenced import _FencedScript
from fencepost.testing.frames import parse_request, split
from fencepost.testing.shared import SharedServer
from fencepost.wire.config import configure


def attach(
    client: Client | AsyncClient,
    url: str | SharedServer,
    stores: Mapping[str, LikeStore],
    location: object = None,
) -> None:
    """Make ``client`` and every object created from it use the empty server at ``url``.

    On a shared server, the client gets a test namespace. Clients share one if they had the same
    namespace and have the same ``location``.

    Raises:
        Refused: ``client`` is not a client, or it has no like cache with a name in ``stores``, or
            a store has kinds where its cache has none, or the reverse.
    """
    unchecked: object = client
    if not isinstance(unchecked, Client | AsyncClient):
        raise Refused(f"client must be a Client or an AsyncClient, got {type(client).__name__}")
    names = {likes.name for likes in client._components if isinstance(likes, LikesBase)}
    if unknown := stores.keys() - names:
        raise Refused(f"stores names {sorted(unknown)}, but the like caches are {sorted(names)}")
    # Background SQL would race the test and its clean-up.
    client._services.auto_flush = False
    client._services.background_loads = False
    if isinstance(url, str):
        address, _ = configure(url)
        if address is not None and client.location != str(address):
            close(client)
            client._endpoint = client._address = address
    elif server_of(client) is not url:
        close(client)
        _set_namespace(client, url.namespace_for(client.namespace, location), url)
        client._endpoint = client._address = url.address
    reopen(client, stores)


def restorer(client: Client | AsyncClient) -> Callable[[], None]:
    """Return a function that moves ``client`` back to its current server and namespace."""
    endpoint = client._endpoint
    address = client._address
    namespace = client.namespace
    server = server_of(client)

    def restore() -> None:
        close(client)
        client._endpoint = endpoint
        client._address = address
        if server_of(client) is not server:
            _set_namespace(client, namespace, server)
        reopen(client, {})

    return restore


def _set_namespace(
    client: Client | AsyncClient, namespace: str, server: SharedServer | None
) -> None:
    from fencepost.testing.rename import rename  # It imports every feature.

    rename(client, namespace)
    confine(client, server)


def reopen(client: Client | AsyncClient, stores: Mapping[str, LikeStore]) -> None:
    """Open ``client`` if it is closed, and reset every object created from it."""
    if isinstance(client, Client):
        client.__enter__()
    elif client.closed:
        _run(client.__aenter__())
    client._health.reset()
    for component in client._components:
        _reset(component, stores)


def close(client: Client | AsyncClient) -> None:
    """Close either kind of client from sync code."""
    if isinstance(client, Client):
        client.close()
    else:
        _run(client.aclose())


def _run(coroutine: Coroutine[Any, Any, object]) -> None:
    with ThreadPoolExecutor(1) as thread:  # This thread may be running an event loop.
        thread.submit(asyncio.run, coroutine).result()


def _reset(component: Any, stores: Mapping[str, LikeStore]) -> None:
    # A journal remembers epochs that the next test's database may lack, so it is constructed again.
    construct = component.__init__
    if isinstance(component, LikesBase):
        store = stores.get(component.name) or component._store
        if isinstance(component, Reactions | AsyncReactions):
            component._kinds = require_kinds(store)
        else:
            require_likes(store)
        set_engine(component, engine_of(component).rebuilt(store))
    elif isinstance(component, WriteBehind | AsyncWriteBehind):
        shard = component._shards[0]
        construct(component._cache, shard.save, shard.store, component.options)
    elif isinstance(component, CacheBase):
        component._flights.detach_all()
        component._failures.clear()
        component._local.drop_all()
        for name in component._counts:
            component._counts[name] = 0


# -- Check the calls in which an application names its own keys, while it uses a shared server.

_servers: Final = WeakKeyDictionary[object, SharedServer]()


def confine(client: Client | AsyncClient, server: SharedServer | None) -> None:
    """Let a client's port, raw commands and fenced writes use only the tests' keys. None ends that."""
    if server is None:
        _servers.pop(client.port, None)
    else:
        _install_checks()
        _servers[client.port] = server


def server_of(client: Client | AsyncClient) -> SharedServer | None:
    """Return the server to which a client is confined."""
    return _servers.get(client.port)


def check_packed(client: Client, chunks: Iterable[bytes]) -> None:
    """Check the encoded commands that redis-py is about to send to a client's server."""
    if server := server_of(client):
        frames, _ = split(b"".join(chunks))
        for frame in frames:
            server.check_command(parse_request(frame))


@functools.cache
def _install_checks() -> None:
    """Wrap the methods once per process, so that they need no check in production."""
    for kind in (Client, AsyncClient):
        _precede(kind, "command", _check_command)
        _precede(kind, "fenced_set", _check_set)
    for port in (SyncPort, AsyncPort):
        _precede(port, "run", _check_calls)
        _precede(port, "all", _check_calls)
    _precede(_FencedScript, "_run", _check_script)


def _precede(kind: type, name: str, check: Callable[[Mapping[str, Any]], None]) -> None:
    method = getattr(kind, name)
    signature = lazy_signature(method)

    @functools.wraps(method)
    def checked(*args: Any, **kwargs: Any) -> Any:
        check(signature.bind(*args, **kwargs).arguments)
        return method(*args, **kwargs)

    @functools.wraps(method)
    async def checked_async(*args: Any, **kwargs: Any) -> Any:
        return await checked(*args, **kwargs)

    setattr(kind, name, checked_async if inspect.iscoroutinefunction(method) else checked)


def _check_command(call: Mapping[str, Any]) -> None:
    if (server := server_of(call["self"])) and "words" in call:
        server.check_command(call["words"])


def _check_calls(arguments: Mapping[str, Any]) -> None:
    if server := _servers.get(arguments["self"]):
        for call in arguments["calls"] if "calls" in arguments else [arguments["call"]]:
            if call.script is None:
                server.check_command(call.args)
            else:
                server.check_keys(call.keys)


def _check_set(call: Mapping[str, Any]) -> None:
    if server := server_of(call["self"]):
        server.check_keys([call["key"]])


def _check_script(call: Mapping[str, Any]) -> None:
    if server := server_of(call["self"]._client):
        server.check_keys(call["keys"])
        if call["gate"] is not None:
            server.check_keys([call["gate"]])
