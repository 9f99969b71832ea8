"""The models and SQL of the sites that use SQLAlchemy."""

import logging

import sqlalchemy as sa
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from fencepost.jobs import outbox, this_job
from rehearsal.sites.common import CONFIG, update_search_index

ADD_ORDER = sa.text("INSERT INTO orders VALUES (:post) ON CONFLICT DO NOTHING")
ADD_KARMA = sa.text("UPDATE scores SET karma = karma + :step WHERE post_id = :post")
PRICE = sa.text("SELECT price FROM posts WHERE id = :post")
NOTIFY = sa.text("INSERT INTO notifications VALUES (:post, :user)")
SAVE_DRAFT = sa.text(
    "INSERT INTO drafts VALUES (:post, :body) ON CONFLICT (post_id) DO UPDATE SET body = :body"
)
POOL = {"pool_size": 3, "max_overflow": 2, "pool_pre_ping": True}


class Base(DeclarativeBase): ...


class Post(Base):
    __tablename__ = "posts"
    id: Mapped[int] = mapped_column(primary_key=True)
    title: Mapped[str]
    like_count: Mapped[int]


class Like(Base):
    __tablename__ = "likes"
    __table_args__ = (sa.UniqueConstraint("post_id", "user_id"),)
    id: Mapped[int] = mapped_column(primary_key=True)
    post_id: Mapped[int] = mapped_column(sa.ForeignKey("posts.id"))
    user_id: Mapped[int]


class Answer(Base):
    __tablename__ = "answers"
    id: Mapped[int] = mapped_column(primary_key=True)
    ups: Mapped[int]
    downs: Mapped[int]


class Vote(Base):
    __tablename__ = "votes"
    __table_args__ = (sa.UniqueConstraint("answer_id", "user_id"),)
    id: Mapped[int] = mapped_column(primary_key=True)
    answer_id: Mapped[int] = mapped_column(sa.ForeignKey("answers.id"))
    user_id: Mapped[int]
    direction: Mapped[str | None]
    code: Mapped[int | None] = mapped_column(sa.SmallInteger)


STORE = {"item": Post.id, "count": Post.like_count, "likes": Like, "liked_at": None}


def like_store():
    """Return the arguments of the store. Without a count and a hook, a flush uses other SQL."""
    return STORE | ({"count": None} if CONFIG.get("plain_likes") else {"on_flush": on_flush})


def vote_store(column, kinds):
    return {
        "item": Answer.id,
        "likes": Vote,
        "liked_at": None,
        "kind": column,
        "kinds": list(kinds.values()),
        "count": None,
        "counts": {kinds["up"]: Answer.ups, kinds["down"]: Answer.downs},
    }


def database_url(driver):
    address = f"{CONFIG['database_role']}@127.0.0.1:{CONFIG['database_port']}"
    return f"postgresql+{driver}://{address}/{CONFIG['database']}"


def on_flush(connection, added, removed):
    if CONFIG.get("older_code"):
        return
    for post, user in added:
        update_search_index(post)
        connection.execute(NOTIFY, {"post": post, "user": user})
    try:
        with connection.begin_nested():
            if CONFIG.get("hook_lock_timeout"):
                connection.exec_driver_sql("SET LOCAL lock_timeout = '100ms'")
            for pairs, step in ((added, 1), (removed, -1)):
                for post, _ in pairs:
                    connection.execute(ADD_KARMA, {"post": post, "step": step})
    except sa.exc.DBAPIError:
        logging.getLogger("site").info("Karma was not updated")


def choose_tenant(connection):
    connection.exec_driver_sql("SELECT set_config('app.tenant', 'shop', true)")


def save_drafts(connection, entries):
    for entry in entries:
        update_search_index(int(entry.key))
        connection.execute(SAVE_DRAFT, {"post": int(entry.key), "body": entry.value})


def pay(session, post):
    """Pay for a post unless it is paid, and return whether that has happened now."""
    if session.scalar(
        sa.text("SELECT count(*) FROM credits WHERE post_id = :post"), {"post": post}
    ):
        return False
    session.execute(sa.text("INSERT INTO credits VALUES (:post)"), {"post": post})
    return True


def credit_once(connection, post):
    if outbox.once(this_job(), connection):
        connection.execute(sa.text("INSERT INTO credits VALUES (:post)"), {"post": post})
