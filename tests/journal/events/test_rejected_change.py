"""The database rejects one change, and the others go on."""

import pytest

from journal.events.drivers import EVERY_DATABASE
from journal.events.kinds import every_kind
from journal.events.processes import BANNED


@pytest.mark.rotate("kind")
@every_kind(*EVERY_DATABASE)
def test_only_the_rejected_change_becomes_a_dead_letter(site):
    process = site.deploy()
    marks = {(1, 6), (1, 7), (2, 7), (3, 8)}
    for post, user in [(1, 6), (1, BANNED), (1, 7), (2, 7), (3, 8)]:
        process.click(post, user)
    site.assert_settles(process, marks)
    assert process.rejected() == [(1, BANNED)]
    process.commit(1, 9)
    site.assert_settles(process, marks | {(1, 9)})
