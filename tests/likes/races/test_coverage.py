"""Every numbered race has a test and a negative control."""

import re
from pathlib import Path


def test_each_race_has_a_test_and_a_control():
    source = "".join(path.read_text("utf-8") for path in Path(__file__).parent.glob("test_*.py"))
    marked = r"race\(number=(\d+)\)\n(?:async )?def test_"
    tested = set(map(int, re.findall(marked + "(?!control)", source)))
    controlled = set(map(int, re.findall(marked + "control", source)))
    assert tested == set(range(1, 48))
    assert tested - controlled == {45}  # Its control is part of its test.
