"""Check that the user may use each feature's keys, channels and kinds of command.

Managed servers rarely allow the ACL command, so the check sends real commands. Each one names a
random key that does not exist and leaves it nonexistent.
"""

from __future__ import annotations

import secrets
from typing import Final

from fencepost._core import commands
from fencepost._core.keys import escape
from fencepost._core.port import Port
from fencepost._core.script import Call
from fencepost.doctor.findings import Finding
from fencepost.errors import Denied, Overloaded, ServerError

_COMMON: Final = (
    "EVAL return 1 KEY",
    f"EVALSHA {'0' * 40} 1 KEY",
    "HGET KEY field",
    "HDEL KEY field",
    "ZSCORE KEY member",
    "ZADD KEY XX 0 member",
    "PEXPIRE KEY 1",
    "DEL KEY",
)
_STRINGS_AND_CHANNELS: Final = ("GET KEY", "SET KEY value XX", "PUBLISH KEY message")
# The second part of a key, the features that use such keys, and their probes.
_PROBES: Final = (
    ("cache", ("cache", "write-behind"), (*_COMMON, *_STRINGS_AND_CHANNELS)),
    ("likes", ("likes",), _COMMON),
    ("lock", ("locks", "elections"), (*_COMMON, *_STRINGS_AND_CHANNELS)),
    ("jobs", ("jobs",), (*_COMMON, *_STRINGS_AND_CHANNELS, "LTRIM KEY 0 0")),
    ("hotkeys", ("hotkeys",), _COMMON),
)


async def check_permissions(io: Port, namespace: str) -> list[Finding]:
    """Return one finding per group of features that lacks a permission, and one for the rest."""
    prefix = "{" + escape(namespace)
    fix = f"Grant ~{prefix}:* ~{prefix}}}:* resetchannels &{prefix}:* +@all -@dangerous +info, or check --namespace."
    findings = []
    allowed: tuple[str, ...] = ()
    for part, features, probes in _PROBES:
        key = f"{prefix}:{part}:doctor-{secrets.token_hex(8)}}}"
        denied = [probe.split()[0] for probe in probes if await _is_denied(io, probe, key)]
        if denied:
            text = f"The user may not run {', '.join(denied)} on {prefix}:{part}:*."
            findings.append(Finding("danger", "permissions", text, fix, features))
        else:
            allowed += features
    if allowed:
        text = f"Scripts, reads and writes are allowed in the namespace {namespace!r}."
        if findings:
            text = f"Scripts, reads and writes are allowed for {', '.join(allowed)}."
        findings.append(Finding("ok", "permissions", text, features=allowed))
    if await _is_denied(io, "CLIENT TRACKING off", key):
        text = "CLIENT TRACKING is unavailable, so the near cache is disabled."
        fix = "Add +client|tracking to the user's ACL if you use near=."
        findings.append(Finding("warning", "permissions", text, fix, ("cache",)))
    return findings


async def _is_denied(io: Port, probe: str, key: str) -> bool:
    args = tuple(key if arg == "KEY" else arg for arg in probe.split())
    try:
        await io.run(Call(args[0].lower(), args, commands.unchanged, (key,), resend=True))
    except (ServerError, Denied) as error:
        return "NOSCRIPT" not in str(error)
    except Overloaded:
        return False  # The server checks permissions before memory.
    return False
