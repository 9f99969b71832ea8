"""The last release and this source share cache entries and change records."""

import pytest

from compat.processes import started


@pytest.fixture(scope="module")
def processes():
    with started("compat.site_cache") as processes:
        yield processes


@pytest.fixture(params=["deploy", "rollback"])
def pair(request, processes, server_url, namespace):
    pair = [processes.old, processes.new]
    for process in pair:
        process.open(server_url, namespace)
    return pair if request.param == "deploy" else pair[::-1]


def test_values_that_are_rebuilt_from_a_name_reach_the_other_release(pair):
    first, second = pair
    first.store()
    assert second.read() == [True] * 4


@pytest.mark.parametrize("later", [None, "invalidate_tag", "repeat_invalidation"])
def test_repeat_does_not_undo_an_invalidation_of_the_other_release(pair, later):
    first, second = pair
    first.begin_repeat()
    if later:
        getattr(second, later)()
    first.end_repeat()
    assert first.has_login() == second.has_login() == (later is None)


def test_softly_invalidated_tag_is_a_miss_in_the_last_release(processes, pair):
    old, new = processes.old, processes.new
    for writer in pair:
        writer.store_profile()
        assert (old.profile_status(), new.profile_status()) == ("hit", "hit")
        new.mark_tag()
        assert (old.profile_status(), new.profile_status()) == (None, "stale")
    old.invalidate_tag()
    new.mark_tag()
    assert (old.profile_status(), new.profile_status()) == (None, None)
