"""Compute the digest by which the server recognizes a duplicate of a retrying job.

Equal calls have one digest in every process, whatever the order of their dicts and sets. The digest
covers what a handler receives, including time zones and exact copies.
"""

import enum
import hashlib
from collections.abc import Iterable, Sequence
from typing import Any, Final

import msgspec
from msgspec.msgpack import Ext

from fencepost._serialization.dates import Standard
from fencepost._serialization.hints import field_names
from fencepost.jobs.encoding.record import collect_zones, to_plain

DIGEST_SIZE: Final = 16
"""The length of a digest in bytes. ``_duplicate.lua`` repeats it."""
_SCALARS: Final = frozenset({type(None), bool, int, float, str, bytes})
_encode_sorted: Final = msgspec.msgpack.Encoder(enc_hook=to_plain, order="deterministic").encode


class _Tag(enum.IntEnum):
    """The extension types that keep different kinds of values from having one encoding."""

    SEQUENCE = 1
    SET = 2
    MAP = 3
    DATETIME = 4
    RECORD = 5
    EXACT_COPY = 6


def call_digest(call: list[Any], *, is_simple: bool) -> bytes:
    """Hash a task's name and arguments, or return nothing if they have no canonical form.

    Args:
        call: The name, the positional arguments and the keyword arguments.
        is_simple: Whether to try msgspec's much faster sorting. It omits time zones, and it does not
            notice that frozensets have only a partial order.
    """
    try:
        encoded = _encode_sorted(call) if is_simple else _canonical(call)
    except Exception:
        # The members of a set may have no order. Without a digest, the server compares stored bytes.
        return call_digest(call, is_simple=False) if is_simple else b""
    return hashlib.blake2b(encoded, digest_size=DIGEST_SIZE).digest()


def with_exact_copies(
    args: Sequence[Any], kwargs: dict[str, Any], copies: dict[int, bytes]
) -> tuple[list[Any], dict[str, Any]]:
    """Replace each argument that has an exact copy with a canonical form of that copy."""
    values = [*args, *kwargs.values()]
    for index, copy in copies.items():
        _schema, *nodes = msgspec.msgpack.decode(copy)
        values[index] = Ext(int(_Tag.EXACT_COPY), _canonical_node(nodes))
    return values[: len(args)], dict(zip(kwargs, values[len(args) :], strict=True))


def _canonical(value: Any) -> bytes:
    kind: Any = type(value)
    if kind in _SCALARS:
        return _encode_sorted(value)
    if isinstance(value, list | tuple):
        return _tagged(_Tag.SEQUENCE, map(_canonical, value))
    if isinstance(value, set | frozenset):
        return _tagged(_Tag.SET, sorted(map(_canonical, value)))
    if isinstance(value, dict):
        return _tagged(_Tag.MAP, sorted(map(_canonical, value.items())))
    if kind is Standard.datetime:
        return _tagged(_Tag.DATETIME, [_encode_sorted([value, collect_zones(value)])])
    return _canonical_object(value)


def _canonical_object(value: Any) -> bytes:
    kind: Any = type(value)
    if isinstance(value, enum.Enum):
        return _canonical(value.value)
    if value is msgspec.UNSET:
        return _tagged(_Tag.RECORD, [])
    if not hasattr(value, "model_dump") and (names := field_names(kind)) is not None:
        fields = [getattr(value, name, msgspec.UNSET) for name in names]
        # Two classes of a union can have one name. Their tags or fields then tell them apart.
        tag = getattr(getattr(kind, "__struct_config__", None), "tag", None)
        return _tagged(_Tag.RECORD, map(_canonical, [kind.__qualname__, tag, [*names], *fields]))
    try:
        plain = to_plain(value)
    except TypeError:
        plain = value
    # msgspec encodes some types itself, such as UUID, for which the hook returns an equal value.
    return _encode_sorted(value) if type(plain) is kind else _canonical(plain)


def _canonical_node(node: Any) -> bytes:
    """Encode a node of the exact format, which ``_serialization/exact.py`` describes."""
    if type(node) is not list:
        return _encode_sorted(node)
    parts = list(map(_canonical_node, node))
    if node[0] in ("set", "frozenset"):
        parts[1:] = sorted(parts[1:])
    elif node[0] in ("dict", "Counter"):
        parts[1:] = sorted(map(bytes.__add__, parts[1::2], parts[2::2]))
    return _tagged(_Tag.SEQUENCE, parts)


def _tagged(tag: _Tag, parts: Iterable[bytes]) -> bytes:
    return _encode_sorted(Ext(int(tag), b"".join(parts)))
