"""Benchmarks that compare fencepost with other libraries. See docs/benchmarks.md.

Each section module starts servers and returns a table of results. The code being measured is in
``clients`` and runs in child processes, some of which use another library's virtual environment.
"""

import sys
from pathlib import Path

ROOT = Path(__file__).parents[1]
sys.path.append(str(ROOT / "tests"))  # The benchmarks start servers with the tests' support code.
