"""The place that a URL names: one server, the primary that sentinels know, or a cluster."""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import replace
from typing import Final

from fencepost.errors import Refused, Unavailable
from fencepost.wire.address import SCHEMES, Address, parse_url, refuse_raw

Endpoint = Callable[[], Address]
"""Called for the address of the primary, at each connect; see ``fencepost.wire.address``."""
LOOK: Final = 1.0
"""Seconds between two questions whether a server that takes no writes has been replaced, at least."""
_TOPOLOGIES: Final = ("sentinel", "cluster")


def runs(place: Endpoint) -> bool:
    """Whether its servers run already: what is started first is waited for before a call's time begins."""
    return getattr(place, "runs", False)


def find(place: Endpoint, within: float) -> Address:
    """Call a place; one that has to ask others for the address may take so many seconds."""
    ask: Callable[[float], Address] | None = getattr(place, "ask", None)
    return place() if ask is None else ask(within)


def elsewhere(place: Endpoint, within: float) -> str:
    """Where the primary is by now, if others know; a primary that is cut off from them does not tell."""
    if getattr(place, "ask", None) is None:
        return ""
    try:
        return str(find(place, within))
    except Unavailable:
        return ""


def endpoint_for_key(place: Endpoint, key: str) -> Endpoint:
    """Where a key is: a node, if the place is a cluster."""
    owner: Callable[[str], Endpoint] | None = getattr(place, "owner", None)
    return place if owner is None else owner(key)


def one_key_per_primary(place: Endpoint) -> tuple[str, ...]:
    """A key of each server there: what is sent with it goes to that one. Of a cluster that was spoken to."""
    primaries: Callable[[], dict[Address, str]] | None = getattr(place, "primaries", None)
    return ("",) if primaries is None else tuple(primaries().values())


def replica_of(place: Endpoint, host: str, port: int) -> Address:
    """A replica of the primary there: it is spoken to like that one."""
    primary = getattr(place, "primary", place)
    like = primary if isinstance(primary, Address) else Address()
    return replace(like, host=host, port=port, path="", any_role=True)


def parse_endpoint(url: str) -> Endpoint:
    """Read the URL of a client.

    Args:
        url: As for ``parse_url``, or ``redis+sentinel://host,host/service`` (see
            ``fencepost.wire.sentinel.parse_sentinel_url``) or ``redis+cluster://host,host`` (see
            ``fencepost.wire.cluster.slots.parse_cluster_url``); ``rediss+…`` with TLS.

    Raises:
        Refused: The URL has a part that is not understood; the message names it.
    """
    scheme, _, rest = url.partition("://")
    plain, _, topology = scheme.lower().partition("+")
    if topology not in _TOPOLOGIES:
        return parse_url(url)
    known = SCHEMES.get(plain, "")
    if known not in ("redis", "rediss"):
        raise Refused(
            f"a {topology} is found at redis+{topology}:// or rediss+{topology}://, got {scheme!r}"
        )
    refuse_raw(rest)
    if "://" in rest or re.match("[^/?]*@[^/?]*,[^/?]*@", rest):
        raise Refused(
            "scheme and credentials stand once, before the first host: "
            f"redis+{topology}://user:password@host,host"
        )
    if topology == "sentinel":
        from fencepost.wire.sentinel import parse_sentinel_url

        return parse_sentinel_url(known, rest)
    from fencepost.wire.cluster.slots import parse_cluster_url

    return parse_cluster_url(known, rest)
