"""A table that would give wrong answers is refused, and its pending likes are still saved."""

import uuid
from contextlib import nullcontext

import pytest
import sqlalchemy as sa

from fencepost import Refused
from fencepost.likes import SqlLikes
from support.worlds.likes import NEVER

metadata = sa.MetaData()
posts = sa.Table("posts", metadata, sa.Column("id", sa.Integer, primary_key=True))
hearts = sa.Table(
    "hearts",
    metadata,
    sa.Column("post_id", sa.ForeignKey(posts.c.id), primary_key=True),
    sa.Column("user_id", sa.Integer, primary_key=True),
)
TABLES = {"item": posts.c.id, "count": None, "likes": hearts, "liked_at": None}
OWN = "user_id::text = current_setting('site.user', true)"
TENANT = "USING (tenant = current_setting('site.tenant', true))"
UNSET = "current_setting('site.other', true)"
POLICIES = {
    "none": (False, {"hearts": []}),
    "own rows": (False, {"hearts": [f"USING ({OWN} OR user_id IS NULL)"]}),
    "restricted": (False, {"hearts": ["USING (true)", f"AS RESTRICTIVE USING ({OWN})"]}),
    "unset tenant": (False, {"posts": ["USING (tenant = current_setting('site.other'))"]}),
    "some items": (False, {"posts": ["USING (tenant LIKE '%a')"]}),
    "shared or unset tenant": (False, {"posts": [f"USING (tenant IS NULL OR tenant = {UNSET})"]}),
    "same as unset": (False, {"hearts": [f"USING (tenant IS NOT DISTINCT FROM {UNSET})"]}),
    "not private": (False, {"hearts": ["USING (private IS NOT TRUE)"]}),
    "shared or tenant": (True, {"posts": [TENANT.replace("(", "(tenant IS NULL OR ", 1)]}),
    "all rows": (True, {"hearts": ["USING (true)", f"USING ({OWN})"]}),
    "service": (True, {"hearts": [f"USING ({OWN} OR current_setting('site.tenant') = 'a')"]}),
    "tenant": (True, {"posts": [TENANT], "hearts": [TENANT]}),
    "item's tenant": (
        True,
        {"posts": [TENANT], "hearts": ["USING (post_id IN (SELECT id FROM posts))"]},
    ),
}


@pytest.fixture
def site(postgres_url):
    """Return a function that enables policies, and a store whose role is subject to them."""
    owner, role = sa.create_engine(postgres_url), f"r{uuid.uuid4().hex}"
    metadata.create_all(owner)
    SqlLikes(owner, **TABLES).create_tables()

    def run(*statements):
        with owner.begin() as connection:
            for statement in statements:
                connection.execute(sa.text(statement))

    def secure(policies):
        for table, clauses in policies.items():
            run(f"ALTER TABLE {table} ENABLE ROW LEVEL SECURITY")
            run(*(f"CREATE POLICY p{n} ON {table} {each}" for n, each in enumerate(clauses)))

    run(
        "INSERT INTO posts VALUES (1); INSERT INTO hearts VALUES (1, 1)",
        *(f"ALTER TABLE {table} ADD tenant text DEFAULT 'a'" for table in metadata.tables),
        "ALTER TABLE hearts ADD private boolean DEFAULT false",
        f"CREATE ROLE {role} LOGIN; GRANT ALL ON ALL TABLES IN SCHEMA public TO {role}",
    )
    settings = {"options": "-c site.tenant=a -c site.user=2"}
    engine = sa.create_engine(owner.url.set(username=role), connect_args=settings)
    yield secure, SqlLikes(engine, **TABLES)
    engine.dispose()
    owner.dispose()


@pytest.mark.parametrize("name", POLICIES)
def test_policy_that_hides_rows_is_refused(client, site, name):
    secure, store = site
    is_accepted, policies = POLICIES[name]
    secure(policies)
    likes = client.likes("posts", store=store, shards=1)
    calls = [lambda: likes.status(1, 1).liked, lambda: likes.likers(1).items, likes.repair]
    if is_accepted:
        assert all(call() for call in calls)
        return
    for call in (*calls, lambda: likes.like(1, 2), lambda: likes.forget_user(1), likes.check):
        with pytest.raises(Refused, match="row-level security hides rows"):
            call()


def test_refused_table_still_gets_its_pending_likes(client, site):
    secure, store = site
    likes = client.likes("posts", store=store, shards=1, flush_delay=NEVER)
    likes.like(1, 2)
    secure({"hearts": [f"USING ({OWN})"]})
    with pytest.raises(Refused):
        likes.check()
    assert (likes.drain(10), likes.dead_letters(), likes.stats()["changed"]) == (0, [], 1)


def test_forget_user_keeps_the_likes_of_another_tenant(client, site):
    secure, store = site
    with store.engine.begin() as db:
        db.exec_driver_sql("INSERT INTO posts VALUES (2, 'b'); INSERT INTO hearts VALUES (2, 1)")
    secure({"posts": [TENANT]})
    assert client.likes("posts", store=store, shards=1).forget_user(1) == 1
    with store.engine.connect() as db:
        assert db.execute(hearts.select()).all() == [(2, 1)]


def test_unchecked_table_hides_a_like(client, site, monkeypatch):
    """This is the negative control."""
    monkeypatch.setattr(SqlLikes, "check_tables", lambda _: None)
    secure, store = site
    secure(POLICIES["own rows"][1])
    assert not client.likes("posts", store=store).status(1, 1).liked


def test_policy_that_hides_only_rows_outside_where_is_accepted(client, site):
    secure, store = site
    secure({"hearts": ["USING (NOT private)"]})
    table = sa.Table("hearts", sa.MetaData(), autoload_with=store.engine)
    tables = TABLES | {"likes": table, "like_item": "post_id", "where": {"private": False}}
    assert client.likes("posts", store=SqlLikes(store.engine, **tables)).status(1, 1).liked


@pytest.mark.parametrize("schemas", ["ab", "aa"])
def test_engines_that_select_different_schemas_do_not_collide(client, postgres_url, schemas):
    caches = []
    for n, schema in enumerate(schemas):
        settings = {"options": f"-c search_path={schema}"}
        engine = sa.create_engine(postgres_url, connect_args=settings, poolclass=sa.NullPool)
        with engine.begin() as db:
            db.exec_driver_sql(f"CREATE SCHEMA IF NOT EXISTS {schema}")
            metadata.create_all(db)
            db.execute(posts.insert().values(id=n))
        store = SqlLikes(engine, **TABLES)
        store.create_tables()
        caches.append(client.likes(f"tenant{n}", store=store, shards=1))
        assert caches[n].like(n, 7, durability="committed").count == 1
    with pytest.raises(Refused, match="same row") if schemas == "aa" else nullcontext():
        caches[1].check()
