"""The programs of the guide to reactions print what it shows."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

DOCS = Path(__file__).parents[2] / "docs"


@pytest.mark.parametrize(
    ("page", "heading"),
    [
        ("reactions", "Votes"),
        ("reactions", "Emoji"),
        ("adopting-likes", "2. Attach"),
    ],
)
def test_example_prints_what_the_guide_shows(page, heading, scratch, tmp_path):
    text = (DOCS / f"{page}.md").read_text("utf-8")
    section = text.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    *modules, program, output = re.findall(r"```\w+\n(.*?)```", section, re.DOTALL)
    for module in modules:
        (tmp_path / module.split()[1]).write_text(module, "utf-8")
    environment = os.environ | {"FENCEPOST_URL": scratch.url, "PYTHONUTF8": "1"}
    printed = subprocess.check_output(
        [sys.executable, "-c", program], cwd=tmp_path, env=environment, encoding="utf-8"
    )
    assert printed == output
