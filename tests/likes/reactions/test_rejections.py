"""Wrong setups, and changes that the database rejects."""

import secrets

import pytest
import sqlalchemy as sa

from fencepost import OutcomeUnknown, Refused
from fencepost.likes import SqlLikes
from likes.reactions.site import EMOJI, OPTIONS


def reject(site, condition, event="INSERT"):
    site.sql(
        f"CREATE TRIGGER no BEFORE {event} ON reactions WHEN {condition} BEGIN SELECT RAISE(ABORT, 'not now'); END"
    )


def test_wrong_arguments_are_refused(make_site):
    site = make_site(extra=[sa.Column("weight", sa.Float), sa.Column("name", sa.Text)])
    c = site.posts.c
    for arguments, message in [
        ({"kinds": []}, "kinds= must list"),
        ({"kinds": "ab"}, "kinds= must list"),
        ({"kinds": ["up"]}, "kind must be int"),
        ({"multiple": "yes"}, "True or False"),
        ({"kind": "weight"}, "integer, string, boolean or Enum"),
        ({"kind": None, "score": c.score}, "set kind="),
        ({"kind": "name", "score": c.score}, "must be integers"),
        ({"where": {"kind": 1}}, "holds the kind"),
        ({"on_unlike": {"kind": int}}, "one fixed value"),
        ({"counts": [c.ups]}, "must be a dict"),
        ({"counts": {1: "ups"}}, "columns of the table 'posts'"),
        ({"score": c.total}, "different columns"),
    ]:
        with pytest.raises(Refused, match=message):
            site.store(**arguments)
    del site.arguments["kinds"]
    with pytest.raises(Refused, match="kinds= must list"):
        SqlLikes(site.engine, **site.arguments)


def test_tables_that_cannot_take_the_reactions_are_refused(make_site):
    site = make_site()
    with pytest.raises(Refused, match="remove multiple=True"):
        site.open(site.store(multiple=True)).react(1, 7, 1)
    site.open().check()
    with pytest.raises(Refused, match="remove multiple=True"):
        site.open(site.store(multiple=True)).check()
    site.sql("DROP TABLE fencepost_reaction_poison")
    with pytest.raises(Refused, match="create_tables"):
        site.open().check()


@pytest.mark.parametrize("key", ["item who", "item who kind"])
def test_rejected_switch_keeps_the_old_rating(make_site, database_url, key):
    site = make_site(database_url, key=key, extra=[sa.CheckConstraint("kind < 6")])
    stars = site.open(durability="committed")
    stars.react(1, 7, 4)
    stars.react(2, 8, 0)
    with pytest.raises(Refused, match="dead-lettered"):
        stars.react(1, 7, 6)
    assert stars.status(1, 7).counts == {4: 1}
    assert site.rows() == {(1, 7, 4), (2, 8, 0)}
    (letter,) = stars.dead_letters()
    assert (letter.item, letter.user, letter.added, letter.replaces) == (1, 7, {6}, True)
    stars.react(1, 7, 4)
    assert stars.dead_letters() == []


def test_merged_changes_are_rejected_and_replayed_together(make_site):
    site = make_site(**EMOJI)
    site.insert((1, 7, "old"), (1, 7, "kept"))
    reject(site, "NEW.kind = 'a b'")
    cache = site.open()
    cache.unreact(1, 7, "old")
    cache.react(1, 7, "a b")
    cache.react(1, 8, "fine")
    assert cache.drain(60) == 0
    assert cache.status(1).counts == {"old": 1, "kept": 1, "fine": 1}
    (letter,) = cache.dead_letters()
    assert (letter.added, letter.removed, letter.replaces) == ({"a b"}, {"old"}, False)
    site.sql("DROP TRIGGER no")
    assert cache.replay_dead_letters() == 1
    assert cache.status(1, 7).mine == {"a b", "kept"}


def test_votes_wait_while_only_switches_and_removals_work(make_site):
    site = make_site()
    site.insert((1, 7, 1), (1, 8, 1), (2, 7, 0))
    reject(site, "1")
    votes = site.open()
    votes.react(1, 7, -1)
    votes.unreact(1, 8, 1)
    with pytest.raises(OutcomeUnknown, match="not now"):
        votes.react(1, 9, 1, durability="committed")
    site.sql("DROP TRIGGER no")
    assert votes.drain(60) == 0
    assert site.rows() == {(1, 7, -1), (1, 9, 1), (2, 7, 0)}


@pytest.fixture
def restricted(request, make_site, postgres_url):
    """A site, and a cache whose role has only the privileges of PUBLIC."""
    site = make_site(postgres_url, key=getattr(request, "param", "item who"))
    role = f"r{secrets.token_hex(4)}"
    site.sql(f"CREATE ROLE {role} LOGIN")
    for objects in ("TABLES", "SEQUENCES"):
        site.sql(f"GRANT ALL ON ALL {objects} IN SCHEMA public TO PUBLIC")
    engine = sa.create_engine(site.engine.url.set(username=role))
    site.callback(engine.dispose)
    return site, site.open(site.store(engine, **site.vote_columns))


def test_check_names_missing_privileges(restricted, caplog):
    site, votes = restricted
    votes.check()
    assert "unable to save" not in caplog.text
    site.sql("REVOKE UPDATE ON posts, reactions, fencepost_reaction_poison FROM PUBLIC")
    site.sql("GRANT UPDATE (total, ups, downs) ON posts TO PUBLIC")
    site.sql("GRANT UPDATE (id) ON reactions TO PUBLIC")
    votes.check()
    for name in ("posts", "reactions", "fencepost_reaction_poison"):
        assert f"lacks UPDATE on {name}" in caplog.text


@pytest.mark.parametrize("command", ["SELECT", "UPDATE", "DELETE"])
def test_change_that_a_policy_hides_is_not_confirmed(restricted, command):
    site, votes = restricted
    site.insert((1, 7, 1), (2, 7, 1), (3, 8, 1))
    votes.preload([1, 2])
    site.sql("ALTER TABLE reactions ENABLE ROW LEVEL SECURITY")
    site.sql("CREATE POLICY everything ON reactions USING (true)")
    site.sql(f"CREATE POLICY hide ON reactions AS RESTRICTIVE FOR {command} USING (who <> 7)")
    named = None if command == "UPDATE" else 1  # The lone DELETE of a named kind needs no lock.
    for item, kind in ((1, named), (2, None)):
        with pytest.raises(Refused, match="row-level security"):
            votes.unreact(item, 7, kind, durability="committed")
    assert votes.unreact(3, 8, durability="committed").changed
    assert site.rows() == {(1, 7, 1), (2, 7, 1)}


@pytest.mark.parametrize("restricted", ["item who", "item who kind"], indirect=True)
def test_row_that_cannot_be_locked_fails_a_switch_and_a_plain_unlike(restricted):
    site, votes = restricted
    site.insert((1, 7, 1), (3, 8, 1))
    site.sql("ALTER TABLE reactions ENABLE ROW LEVEL SECURITY")
    site.sql("CREATE POLICY everything ON reactions USING (true)")
    site.sql("CREATE POLICY hide ON reactions AS RESTRICTIVE FOR UPDATE USING (who <> 7)")
    with pytest.raises(Refused, match="dead-lettered"):
        votes.react(1, 7, -1, durability="committed")
    store = site.store(votes._store.engine, kind=None, where={"kind": 1}, on_unlike={"kind": 0})
    votes._client.close()
    likes = site.client().likes("up", store=store, **OPTIONS)
    with pytest.raises(Refused, match="row-level security"):
        likes.unlike(1, 7, durability="committed")
    assert site.rows() == {(1, 7, 1), (3, 8, 1)}
