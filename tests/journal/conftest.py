"""Most tests of the journal use it through a like cache."""

from likes.conftest import engine, lab, make_lab, no_background_loads, open_likes

__all__ = ["engine", "lab", "make_lab", "no_background_loads", "open_likes"]
