"""2.0.0 runs beside the cache entries and change records of this source."""

import pytest

from compat.processes import started


@pytest.fixture
def pair(server_url, namespace):
    with started("compat.site_cache") as processes:
        for process in (processes.old, processes.new):
            process.open(server_url, namespace)
        yield processes.old, processes.new


def test_new_kinds_of_values_are_misses_for_the_last_release(pair):
    old, new = pair
    new.store()
    assert (new.read(), old.read()) == ([True] * 5, [None] * 5)


def test_repeat_does_not_undo_an_invalidation_of_the_last_release(pair):
    old, new = pair
    for invalidates in (False, True):
        new.begin_repeat()
        if invalidates:
            old.invalidate_tag()
        new.end_repeat()
        assert old.has_login() == new.has_login() == (not invalidates)
