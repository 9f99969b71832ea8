"""Server failures that both ``except FencepostError`` and ``except redis.RedisError`` catch."""

from typing import Final

from redis import exceptions as redis

from fencepost import errors


class Unavailable(errors.Unavailable, redis.ConnectionError):
    """The server could not be reached. Nothing was applied."""


class Unresponsive(Unavailable, redis.TimeoutError):
    """The server does not respond. Nothing was applied."""


class ClientClosed(errors.ClientClosed, redis.ConnectionError):
    """The client has been closed."""


class Denied(errors.Denied, redis.AuthenticationError):
    """The server rejected the credentials."""


class OutcomeUnknown(errors.OutcomeUnknown, redis.ConnectionError):
    """The connection ended before the reply arrived."""


class ReplyTimeout(OutcomeUnknown, redis.TimeoutError):
    """The reply did not arrive in time."""


class Overloaded(errors.Overloaded, redis.OutOfMemoryError):
    """The server has no room for writes."""


class PoolTimeout(errors.Overloaded, redis.ConnectionError):
    """All connections stayed busy."""


class ServerError(errors.ServerError, redis.ResponseError):
    """The server replied with an error."""


_TIMED_OUT: Final = {
    Unavailable: Unresponsive,
    OutcomeUnknown: ReplyTimeout,
    Overloaded: PoolTimeout,
}
_CLASSES: Final[dict[type, type[errors.FencepostError]]] = {
    errors.Unavailable: Unavailable,
    errors.ClientClosed: ClientClosed,
    errors.Denied: Denied,
    errors.OutcomeUnknown: OutcomeUnknown,
}


def translate(error: errors.FencepostError, timed_out: bool = False) -> errors.FencepostError:
    """Give a server failure the matching redis-py class as well, and return it."""
    if isinstance(error, redis.RedisError):
        return error
    kind = _CLASSES.get(type(error))  # Protocols rely on the other subclasses of Unavailable.
    if isinstance(error, errors.Overloaded):
        kind = Overloaded
    elif isinstance(error, errors.ServerError):
        kind = ServerError
    if kind is None:
        return error
    if timed_out:
        kind = _TIMED_OUT.get(kind, kind)
    translated = kind(str(error))
    vars(translated).update(vars(error))
    return translated
