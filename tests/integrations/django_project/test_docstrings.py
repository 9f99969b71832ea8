"""The examples in the docstrings of Django's integration print what they show."""

import pytest

from support import docstrings


@pytest.mark.parametrize("defaults", ["1.0"])
@docstrings.each_example(django=True)
def test_example(example):
    docstrings.run(example, {})
