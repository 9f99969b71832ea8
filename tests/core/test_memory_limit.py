"""Under a memory limit, an oversized value is measured completely before it is encoded."""

import subprocess
import sys

PROGRAM = """
import resource
from fencepost._core.values import minimum_size
large = bytes(2**20)
values = [[0, *[large] * 200, 0], [{"a": 0}] * 500 + [{"a": large}] * 200 + [{"a": 0}]]
print(*(minimum_size(value) // 2**20 for value in values))
resource.setrlimit(resource.RLIMIT_AS, (2**40, resource.RLIM_INFINITY))
print(*(minimum_size(value) // 2**20 for value in values))
"""


def test_large_items_in_the_middle_are_found_under_a_limit():
    output = subprocess.check_output([sys.executable, "-c", PROGRAM], text=True)
    assert output.splitlines() == ["0 0", "200 200"]
