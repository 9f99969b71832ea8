"""Divides the tests between the jobs of a hosted CI. Each file stays whole, as do its fixtures."""

import argparse
import re
import zlib


def _parse(text):
    match = re.fullmatch(r"([1-9]\d*)/(\d+)", text)
    if not match or int(match[1]) > int(match[2]):
        raise argparse.ArgumentTypeError(f"expected a share such as 2/3, got {text!r}")
    return int(match[1]), int(match[2])


def pytest_addoption(parser):
    parser.addoption("--shard", type=_parse, help="run one share of the files, such as 2/3")


def pytest_collection_modifyitems(config, items):
    if not config.option.shard:
        return
    number, count = config.option.shard
    selected = []
    others = []
    for item in items:
        file = item.nodeid.partition("::")[0]
        is_selected = zlib.crc32(file.encode()) % count == number - 1
        (selected if is_selected else others).append(item)
    config.hook.pytest_deselected(items=others)
    items[:] = selected
