"""Find the names that a function reads and changes, without running it."""

from __future__ import annotations

import dis
import functools
import hashlib
import inspect
import types
from collections.abc import Iterator
from typing import Final

_MUTATORS: Final = frozenset({"append", "extend", "add", "update", "setdefault", "pop"})


@functools.lru_cache(maxsize=1024)
def mutated_names(code: types.CodeType) -> frozenset[object]:
    """Return the names in statements like ``calls.append(x)`` and ``counts[x] += 1``."""
    names = set()
    for block in _nested_code(code):
        steps = list(dis.get_instructions(block))
        # A subscript or attribute expression starts at the same place as the name that it follows.
        starts = {
            _start(step)
            for step in steps
            if step.opname == "STORE_SUBSCR"
            or (step.opcode in dis.hasname and step.argval in _MUTATORS)
        }
        names |= {step.argval for step in steps if _start(step) in starts}
    return frozenset(names)


@functools.lru_cache(maxsize=1024)
def used_variables(code: types.CodeType) -> frozenset[str]:
    """Return the parameters and local variables that the code refers to."""
    names = set(code.co_cellvars)
    for step in dis.get_instructions(code):
        if step.opcode in dis.haslocal:  # One instruction can load two variables.
            names.update(step.argval if isinstance(step.argval, tuple) else [step.argval])
    return frozenset(names)


def _start(step: dis.Instruction) -> object:
    return step.positions and (step.positions.lineno, step.positions.col_offset)


@functools.lru_cache(maxsize=1024)
def analyze(code: types.CodeType) -> tuple[str, tuple[str, ...], frozenset[str]]:
    """Return a fingerprint of the code, the names it only reads, and the names it assigns."""
    blocks = list(_nested_code(code))
    written = frozenset(
        instruction.argval
        for block in blocks
        for instruction in dis.get_instructions(block)
        if instruction.opname in ("STORE_DEREF", "STORE_ATTR")
    )
    read = {name for block in blocks for name in block.co_names} - written
    parts = [(b.co_code, b.co_names, list(map(_describe_constant, b.co_consts))) for b in blocks]
    return hashlib.sha256(ascii(parts).encode()).hexdigest(), tuple(sorted(read)), written


def _describe_constant(constant: object) -> object:
    """Describe a constant without its memory address or hash order."""
    if isinstance(constant, frozenset):
        return sorted(map(repr, constant))
    return None if inspect.iscode(constant) else constant


def _nested_code(code: types.CodeType) -> Iterator[types.CodeType]:
    yield code
    for constant in code.co_consts:
        if inspect.iscode(constant):
            yield from _nested_code(constant)
