"""The examples in the docstrings of Django's integration print what they show."""

from support import docstrings


@docstrings.each_example(django=True)
def test_example(example):
    docstrings.run(example, {})
