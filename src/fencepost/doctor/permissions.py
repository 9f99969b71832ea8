"""Check that the user may run each feature's commands on its keys.

Managed servers rarely allow the ACL command, and some restrict commands only inside scripts. A script
therefore tries every command that the feature's own scripts contain, without writing anything.
"""

import re
import secrets
from importlib import resources
from typing import Final

from fencepost._core import commands
from fencepost._core.keys import escape
from fencepost._core.port import Port
from fencepost._core.script import Call, load_script
from fencepost.doctor.findings import Finding, Level
from fencepost.errors import Denied, Overloaded, ServerError
from fencepost.wire.resp import NotReady

PROBE: Final = load_script(__package__, "probe", lambda reply: [text.decode() for text in reply])
#: By package, which is also the second part of its keys: the features, the other packages whose
#: scripts they run, and the commands that they also send outside scripts.
PACKAGES: Final = {
    "cache": (("cache", "write-behind"), ("journal",), "GET MGET HLEN HSCAN PTTL ZSCAN"),
    "likes": (("likes",), ("journal",), "HRANDFIELD HSCAN MGET PTTL SET ZREMRANGEBYSCORE ZSCAN"),
    "lock": (("locks", "elections"), (), "GET"),
    "jobs": (("jobs",), (), "BLPOP EXISTS LRANGE PEXPIRE ZCOUNT ZMSCORE ZREVRANGE"),
    "hotkeys": (("hotkeys",), (), "GET"),
}
#: Features work without these commands, at the stated cost. INFO has a check of its own.
OPTIONAL: Final[dict[str, tuple[Level, str, tuple[str, ...]]]] = {
    "PUBLISH KEY message": (
        "warning",
        "waiters poll and react later, and a wrong database is detected less reliably",
        ("cache", "write-behind", "likes", "locks", "elections", "jobs"),
    ),
    "SCAN 0 MATCH KEY COUNT 1": ("warning", "caches cannot be cleared", ("cache", "likes")),
    "CLIENT TRACKING off": ("warning", "the near cache is disabled", ("cache",)),
    "WAIT 0 1": ("note", 'durability="replicated" cannot succeed', ("likes",)),
}
_REJECTED: Final = re.compile(
    r"NOPERM|ACL failure|can't (run|access)|unknown .*command|command is not allowed", re.IGNORECASE
)
_ABSENT: Final = re.compile(
    r"unknown (sub)?command|disabled|not (supported|enabled|allowed)|unsupported|scripting engine",
    re.IGNORECASE,
)
_RUNNERS: Final = ("EVAL return 1 KEY", f"EVALSHA {'0' * 40} 1 KEY")


def required_commands(package: str) -> list[str]:
    """Return the commands without which a package's features fail."""
    _, shared, direct = PACKAGES[package]
    found = set(direct.split())
    for name in (package, *shared, "_core"):
        for script in resources.files("fencepost").joinpath(name).joinpath("lua").iterdir():
            found.update(re.findall(r"redis\.p?call\('(\w+)'", script.read_text(encoding="utf-8")))
    return sorted(found - {"INFO", "PUBLISH"})


async def check_permissions(io: Port, namespace: str) -> list[Finding]:
    """Return one finding per group of features that lacks a permission, and one for the rest."""
    prefix = "{" + escape(namespace)
    fix = (
        f"If the application's namespace is not {namespace!r}, pass --namespace. Otherwise grant "
        f"~{prefix}:* ~{prefix}}}:* resetchannels &{prefix}:* +@all -@dangerous +info to a user that "
        "only fencepost uses, because these rules remove its other channels and its dangerous commands."
    )
    replies = [await _rejection(io, probe, f"{prefix}:cache:doctor}}") for probe in _RUNNERS]
    if reply := next(filter(_is_absent, replies), None):
        text = f"The server does not run Lua scripts, which every feature needs: {reply}"
        fix = "Enable EVAL and EVALSHA on the server, or use a server or plan with Lua scripting."
        return [Finding("danger", "permissions", text, fix)]
    findings = []
    allowed: tuple[str, ...] = ()
    for package, (features, _, _) in PACKAGES.items():
        key = f"{prefix}:{package}:doctor-{secrets.token_hex(8)}}}"
        if denied := await _denied_commands(io, required_commands(package), key):
            text = f"The user may not run {', '.join(denied)} on {prefix}:{package}:*."
            findings.append(Finding("danger", "permissions", text, fix, features))
        else:
            allowed += features
            usable_key = key
    if not allowed:
        return findings
    scope = f"for {', '.join(allowed)}" if findings else f"in the namespace {namespace!r}"
    text = f"Scripts, reads and writes are allowed {scope}."
    findings.append(Finding("ok", "permissions", text, features=allowed))
    for probe, (level, cost, features) in OPTIONAL.items():
        if reply := await _rejection(io, probe, usable_key):
            name = "CLIENT TRACKING" if probe.startswith("CLIENT") else probe.split()[0]
            text = f"{name} is unavailable, so {cost}."
            cure = f"Enable {name} on the server, if you can." if _is_absent(reply) else fix
            findings.append(Finding(level, "permissions", text, cure, features))
    return findings


async def _denied_commands(io: Port, names: list[str], key: str) -> list[str]:
    if denied := [probe.split()[0] for probe in _RUNNERS if await _rejection(io, probe, key)]:
        return denied
    if "BLPOP" in names:  # Older servers reject it in scripts.
        names = [name for name in names if name != "BLPOP"]
        denied = ["BLPOP"] if await _rejection(io, "BLPOP KEY 0.01", key) else []
    try:
        errors = await io.run(PROBE((key,), names))
    except NotReady:
        raise
    except (ServerError, Denied) as error:  # A server may end the script instead.
        return [f"scripts ({error})"]
    # The other commands may well complain about their arguments. TIME has none.
    return denied + [
        name
        for name, error in zip(names, errors, strict=True)
        if _REJECTED.search(error) or (error and name == "TIME")
    ]


def _is_absent(reply: str) -> bool:
    """Return whether the server lacks a command, so that no ACL can grant it."""
    return "NOPERM" not in reply and _ABSENT.search(reply) is not None


async def _rejection(io: Port, probe: str, key: str) -> str:
    """Return the error with which the server rejects a command, or else an empty string."""
    args = tuple(key if arg == "KEY" else arg for arg in probe.split())
    try:
        await io.run(Call(args[0].lower(), args, commands.unchanged, (key,), resend=True))
    except NotReady:  # A reply such as MOVED says nothing about permissions.
        raise
    except (ServerError, Denied) as error:
        return "" if "NOSCRIPT" in str(error) else str(error)
    except Overloaded:
        return ""  # The server checks permissions before memory.
    return ""
