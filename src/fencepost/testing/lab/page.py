"""Render lab results as a self-contained HTML page."""

import json
from collections.abc import Mapping, Sequence
from importlib import resources
from typing import Any

from fencepost.testing.lab.story import Performed, Story

_PLACEHOLDER = "/*STORIES*/"


def as_data(
    results: Mapping[str, Sequence[Performed]], stories: Mapping[str, Story]
) -> list[dict[str, Any]]:
    """Convert results, keyed by story name, to JSON-compatible data."""
    return [
        {
            "name": name,
            "race": stories[name].race,
            "title": stories[name].title,
            "sense": stories[name].sense,
            "columns": [column.as_dict() for column in columns],
        }
        for name, columns in results.items()
    ]


def render(data: Sequence[dict[str, Any]]) -> str:
    """Return the HTML page for the output of ``as_data``."""
    template = resources.files(__package__).joinpath("page.html").read_text(encoding="utf-8")
    # Escape "<" so that the data cannot close its <script> element.
    return template.replace(
        _PLACEHOLDER, json.dumps(data, ensure_ascii=False).replace("<", "\\u003c"), 1
    )
