"""Benchmarks that compare fencepost with other libraries.

docs/benchmarks.md has the summary, and docs/benchmark-details.md the other tables and the methods.

Each section module starts servers and returns a table of results. The code being measured is in
``clients`` and runs in child processes, some of which use another library's virtual environment.

``benches.http_load`` and ``benches.job_bursts`` are separate programs, which ``make bench`` omits.
"""

import sys
from pathlib import Path

ROOT = Path(__file__).parents[1]
sys.path.append(str(ROOT / "tests"))  # The benchmarks start servers with the tests' support code.
