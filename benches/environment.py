"""The hardware and software versions of a run."""

import platform
import re
import subprocess
import sys
from collections.abc import Iterable
from importlib import metadata
from pathlib import Path

import psutil

from benches.peers import VENVS
from support.servers.mariadb import find_mariadb
from support.servers.postgres import find_postgres
from support.servers.valkey import find_binary


def machine() -> str:
    """Describe the processor, memory and operating system."""
    cpuinfo = Path("/proc/cpuinfo")
    model = re.search(r"model name\s*: (.+)", cpuinfo.read_text()) if cpuinfo.exists() else None
    memory = psutil.virtual_memory().total / 2**30
    processor = model[1] if model else platform.machine()
    return f"{processor}, {psutil.cpu_count()} logical CPUs, {memory:.0f} GiB, {platform.system()}"


def stolen_seconds() -> float:
    """Return how long a virtual machine's average CPU has waited for its host so far."""
    return getattr(psutil.cpu_times(), "steal", 0.0) / psutil.cpu_count()


def versions(names: Iterable[str]) -> list[str]:
    """Return the versions of the software that all sections use, and of ``names``."""
    names = ("Python", "Valkey", "fencepost", "redis", "hiredis", "msgspec", *names)
    return [f"{'redis-py' if name == 'redis' else name} {_version(name)}" for name in names]


def _version(name: str) -> str:
    if name == "Python":
        return platform.python_version()
    if name in ("Valkey", "PostgreSQL"):
        program = find_binary("valkey") if name == "Valkey" else find_postgres() / "postgres"
        output = subprocess.check_output([program, "--version"], text=True)
        return re.findall(r"\d+\.[\d.]+", output)[0]
    if name == "MariaDB":
        output = subprocess.check_output([find_mariadb(), "--version"], text=True)
        return re.findall(r"Ver (\d+\.[\d.]+)", output)[0]
    path = [*sys.path, *map(str, VENVS.glob("*/lib/*/site-packages"))]
    return next(iter(metadata.distributions(name=name, path=path))).version
