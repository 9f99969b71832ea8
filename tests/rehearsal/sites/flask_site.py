"""A Flask site with a scoped session. Its jobs run in a worker, and a script saves its drafts."""

import contextlib
import gc
import logging
import multiprocessing
import time
from dataclasses import dataclass
from datetime import datetime
from functools import cached_property
from typing import TYPE_CHECKING
from uuid import UUID

import sqlalchemy as sa
from flask import Flask, request
from sentry_sdk.integrations.flask import FlaskIntegration
from sentry_sdk.integrations.sqlalchemy import SqlalchemyIntegration
from sqlalchemy.orm import Session, scoped_session, sessionmaker
lazy import dateutil.parser
lazy import httpx

from fencepost import Client
from fencepost.integrations.alembic import create_tables
from fencepost.integrations.flask import FlaskClient
from fencepost.integrations.sqlalchemy import invalidate_on_commit
from fencepost.jobs import Backoff, outbox
from fencepost.likes import LikeOptions, SqlLikes
from fencepost.sql.gate import SqlGate
from rehearsal.sites import tables
from rehearsal.sites.common import (
    CONFIG,
    SHARDS,
    TIMEOUT,
    action,
    answer,
    call_service,
    console,
    index_title,
    vote_answer,
)
from rehearsal.sites.headlines import Headlines, pause_load, post_of
from rehearsal.sites.monitoring import start_sentry
from rehearsal.sites.tables import Like, Post

if TYPE_CHECKING:
    from collections.abc import Sequence

start_sentry(FlaskIntegration(), SqlalchemyIntegration())

app = Flask("site")
app.config["FENCEPOST_URL"] = CONFIG["redis"]
app.config["FENCEPOST_OPTIONS"] = {"timeout": TIMEOUT}
client = FlaskClient(namespace="site")
client.init_app(app)

engine = sa.create_engine(tables.database_url("psycopg"), **tables.POOL)
if CONFIG.get("tenants"):
    sa.event.listen(engine, "begin", tables.choose_tenant)
session = scoped_session(sessionmaker(engine))
app.teardown_appcontext(lambda error: session.remove())

cache = client.cache("posts", ttl=1800)
catalog = client.cache("catalog", ttl=1800)
store = SqlLikes(engine, **tables.like_store())
likes = client.likes("posts", store=store, options=LikeOptions(shards=SHARDS))
queue = client.jobs("default")
relay = outbox.Relay(client, engine, batch=1000)
gate = SqlGate(engine)

KINDS = {"up": "up", "down": "down"}
if CONFIG.get("votes"):
    vote_store = SqlLikes(engine, **tables.vote_store("direction", KINDS))
    vote_options = LikeOptions(shards=SHARDS, keep_warm=True)
    votes = client.reactions("votes", store=vote_store, options=vote_options)
if CONFIG.get("own_like_view"):
    from rehearsal.sites import hearts

    hearts.install(client, engine, session)


def save_many(batch):
    with engine.begin() as connection:
        tables.save_drafts(connection, gate.admit(connection, batch))


drafts = client.cache("drafts", shards=SHARDS, on_down="raise").behind(save_many, gate=gate)


@app.post("/<name>")
def view(name):
    return answer(name, request.json)


@queue.job(**CONFIG.get("task_options", {}))
def mail(post: int) -> None:
    call_service("mail", post)


@queue.job(key=lambda post: f"credit:{post}", unique=3600, backoff=Backoff(8))
def credit(post: int) -> None:
    with engine.begin() as connection:
        tables.credit_once(connection, post)
    call_service("receipt", post)


@queue.job(retries=2, backoff=Backoff(0.2))
def buggy(post: int) -> None:
    call_service("buggy", post)
    raise KeyError("price")


@queue.job()
def unstorable(post: int):
    call_service("unstorable", post)
    return object()


@queue.job(time_limit=1, retries=1, backoff=Backoff(0.2))
def export(post: int) -> None:
    call_service("export", post)


@queue.job(key=lambda post, price: f"price:{post}", debounce=5)
def push_price(post: int, price: int) -> None:
    call_service(f"price {price}", post)
    call_service("price", post)


@queue.job()
def thumbnail(post: int) -> None:
    with Client.from_url(CONFIG["redis"], timeout=TIMEOUT) as own:
        own.cache("thumbnails").set(str(post), "image")
    call_service("thumbnail", post)


@queue.job()
def invalidate_feeds(post: int) -> None:
    for user in range(2000):
        feed.invalidate(user)
    call_service("feeds", post)


@cache.cached()
def feed(user: int, page: int = 1, size: int = 20, archived: bool = False) -> list[int]:
    return []


@cache.cached("title:{post}", session=session)
def cached_title(post: int) -> str:
    return session.get_one(Post, int(post)).title


@cache.cached("excerpt:{post}:{page}:{size}", session=session)
def cached_excerpt(post: int, page: int, size: int = 20) -> str:
    return session.get_one(Post, int(post)).title[:size]


@catalog.cached()
def cached_price(post: int) -> int:
    call_service("price lookup", post)
    with engine.connect() as connection:
        return connection.scalar(tables.PRICE, {"post": post})


@catalog.cached()
def cached_offer(post: int) -> str:
    call_service("offer", post)
    return f"{cached_price(post)} EUR"


@action
def migrate():
    with engine.begin() as connection:
        create_tables(connection)


@action
def title(post):
    return cached_title(post)


@action
def detail(post, user):
    row = session.get_one(Post, post)
    return [row.title, cached_title(post), likes.status(post, user).count]


@action
def visit(post, commits_first):
    """The request writes before it reads the cache, as one that records a visit does."""
    session.execute(sa.text("UPDATE users SET id = id WHERE id = 1"))
    if commits_first:
        session.commit()
    titles = {cached_title(post) for _ in range(5)}
    session.commit()
    return list(titles)


@action
def rename(post, text, commit=True):
    session.get_one(Post, post).title = text
    invalidate_on_commit(session, cache, cached_title.key(post))
    if commit:
        session.commit()
    else:
        cached_title(post)
        session.rollback()


@action
def rename_through_cache(post, text, catches_error):
    def save(title):
        session.get_one(Post, post).title = title
        session.flush()

    cache.write_through(cached_title.key(post), text, save)
    if catches_error:
        with contextlib.suppress(sa.exc.DataError):
            session.execute(sa.text("SELECT 1 / 0"))
    session.commit()


@action
def rename_with_history(post, text, commits):
    """A listener writes in a second session, which it never closes, as versioning libraries do."""

    @sa.event.listens_for(session(), "after_flush")
    def write_history(lender, _):
        helper = lender.info["history"] = Session(lender.connection())
        helper.execute(sa.text("UPDATE users SET id = id WHERE id = 1"))

    def save(title):
        session.get_one(Post, post).title = title
        session.flush()

    cache.write_through(cached_title.key(post), text, save)
    if commits:
        session.commit()


@dataclass
class PublicPost:
    title: str


@cache.cached("public:{post}", session=session)
def cached_public_post(post: int) -> PublicPost:
    return PublicPost(session.get_one(Post, post).title)


@action
def rename_with_row(post, text):
    row = session.get_one(Post, post)
    row.title = text
    cache.write_through(cached_public_post.key(post), row, lambda _: session.commit())
    return {name: str(value) for name, value in vars(cached_public_post(post)).items()}


@action
def comments(post, page="1"):
    """The loader finds the row that the view has read in the session's identity map."""
    row = session.get_one(Post, int(post))
    call_service("comments", row.id)
    return [cached_excerpt(post, page) for _ in range(20)][-1]


@action
def edit_author(post, text):
    session.get_one(Post, post).title = text
    session.commit()
    cached_excerpt.invalidate(post=post, page=1)


@action
def report(post):
    return cache.get(f"report:{post}", lambda: call_service("report", post) or post)


@action
def ranking(post):
    return cache.get(f"ranking:{post}", lambda: call_service("ranking", post) or post)


@action
def clear_feeds():
    feed.clear()


@action
def price(post):
    return cached_price(post)


@action
def offers(posts):
    return [cached_offer(post) for post in posts]


@action
def clear_catalog():
    catalog.clear()


@action
def preview(post):
    @cache.cached(f"preview:{post}")
    def render() -> int:
        call_service("preview", post)
        return post

    return render()


@action
def fill_basket(post):
    cache.set(f"basket:{post}", ["lamp"])


@action
def keep_basket(post):
    cache.touch(f"basket:{post}", ttl=1800)


@action
def basket(post):
    entry = cache.peek(f"basket:{post}")
    return entry and entry.value


@action
def page(posts, user):
    return [[status.count, status.liked] for status in likes.status_many(posts, user).values()]


@action
def like_count(post, user):
    return likes.status(post, user).count


@action
def like(post, user, liked=True, durability=None):
    return likes.set(post, user, liked=liked, durability=durability).liked


@action
def vote(post, user, choice):
    result = votes.react(post, user, KINDS[choice]) if choice else votes.unreact(post, user)
    return vote_answer(result, KINDS)


@action
def vote_page(posts, user):
    return [vote_answer(status, KINDS) for status in votes.status_many(posts, user).values()]


@action
def check_votes():
    votes.check(on_down="log")


@action
def like_in_child(post, user):
    child = multiprocessing.get_context("fork").Process(target=like, args=(post, user))
    child.start()
    child.join()
    return child.exitcode


@action
def preload_likes(posts):
    likes.preload(posts)


@action
def reload_likes(post):
    likes.invalidate(post)


@action
def send(task, post):
    globals()[task].send(post)


@action
def order(post, mails=1):
    if session.execute(tables.ADD_ORDER, {"post": post}).rowcount:
        for _ in range(mails):
            outbox.add(session, mail, post)
    session.commit()


@action
def change_price_twice(post):
    outbox.add(session, push_price, post, 10)
    time.sleep(2)
    push_price.send(post, 20)
    session.commit()


@action
def dead_jobs():
    return queue.count().dead


@action
def append_under_lock(post):
    with client.lock(f"post:{post}", wait=30):
        row = session.get_one(Post, post)
        time.sleep(0.02)
        row.title += "!"
        session.commit()


@action
def hold_lock(post):
    with client.lock(f"held:{post}"):
        call_service("hold_lock", post)


@action
def try_lock(post):
    if lease := client.lock(f"held:{post}").try_acquire():
        lease.release()
    return bool(lease)


@action
def send_later(post, seconds):
    mail.after(seconds=seconds).send(post)


def load_headline(slug: str) -> str:
    text = session.get_one(Post, post_of(slug)).title
    pause_load(slug)
    return text


headlines = Headlines(client, load_headline, session=session)


@action
def headline(post):
    return headlines.read(post)


@action
def edit_headline(post, text, call):
    session.get_one(Post, post).title = text
    session.commit()
    headlines.invalidate(post, call)


@action
def draft(post, body):
    drafts.set(post, body)


@action
def save_drafts():
    drafts.drain()


@queue.job()
def index(post: int) -> None:
    with Session(engine) as own:
        index_title(post, own.get_one(Post, post).title)


@action
def pay(post):
    with client.lock(f"invoice:{post}", wait=30):
        if tables.pay(session, post):
            session.get_one(Post, post).title = "Paid"
            cached_title.invalidate(post)
            index.send(post)
    time.sleep(2)  # The page is rendered, and then the framework commits.
    session.commit()


@action
def pay_with_helper(post):
    with client.lock(f"invoice:{post}"):
        tables.pay(session, post)
    with client.lock(f"invoice:{post}", wait=1), Session(engine) as own, own.begin():
        tables.pay(own, post)
    session.commit()


@action
def report_failed_payment(post):
    try:
        tables.pay(session, post)
        call_service("bank", post)
    except RuntimeError:
        mail.send(post)
        session.rollback()


@action
def change_password(post):
    """The user's other logins end, and this browser gets a new one."""
    tags = [f"user:{post}"]
    cache.set(f"login:{post}:old", True, tags=tags)
    session.execute(sa.text("UPDATE users SET id = id WHERE id = 1"))
    cache.invalidate_tags(*tags)
    cache.set(f"login:{post}:new", True, tags=tags)
    session.commit()


@action
def logins(post):
    return [name for name in ("old", "new") if cache.peek(f"login:{post}:{name}")]


class Repository:
    def __init__(self, session):
        self.session = session

    @cache.cached("repository:{post}")
    def title(self, post: int) -> str:
        call_service("repository", post)
        return self.session.get_one(Post, post).title


@action
def repository_title(post):
    return Repository(session()).title(post)


@action
def rename_in_repository(post, text):
    session.get_one(Post, post).title = text
    Repository.title.invalidate(post=post)
    session.commit()


class Rates:
    def __init__(self):
        self.log = logging.getLogger("site")

    @cached_property
    def http(self):
        return httpx.Client(transport=httpx.MockTransport(lambda _: httpx.Response(200, json=2)))

    @cache.cached("rate:{post}")
    def rate(self, post: int) -> int:
        call_service("rate", post)
        return self.http.get("http://rates.invalid/").json()


@action
def rate_twice(post):
    rates = Rates()
    return [rates.rate(post), rates.rate(post)]


def create_pages(site_name):
    """Decorate a function as an app factory does, once in each process."""

    @cache.cached("home:{post}")
    def home(post: int) -> str:
        call_service("home", post)
        with engine.connect() as connection:
            return f"{site_name}: {connection.scalar(tables.PRICE, {'post': post})}"

    return home


home = action(create_pages("Lamps"))


@cache.cached()
def cached_deadline(post: int) -> datetime:
    call_service("deadline", post)
    return dateutil.parser.parse("2030-01-01T12:00:00+02:00")


@action
def deadline(post):
    return cached_deadline(post).isoformat()


@action
def seed(posts, users):
    session.execute(sa.insert(Post), [{"id": n, "title": "", "like_count": users} for n in posts])
    for user in range(1, users + 1):
        session.execute(sa.insert(Like), [{"post_id": post, "user_id": user} for post in posts])
    session.commit()


@action
def import_favourites(posts, user):
    for post in posts:
        session.add(Like(post_id=post, user_id=user))
        session.flush()
        call_service("favourite", post)
    session.commit()


@queue.job(key=lambda post, page=1: post)
def import_pages(post: int, page: int = 1) -> None:
    call_service("page", post)
    if page < 3:
        import_pages.send(post, page + 1)


@queue.job(retries=0)
def import_feed(post: int) -> None:
    if lease := client.lock(f"feed:{post}", ttl=3).try_acquire():
        call_service("feed", post)
        lease.release()


@queue.job()
def invite(post: int, guests: Sequence[UUID]) -> None:
    call_service(f"invitation for a {type(guests[0]).__name__}", post)


@action
def send_invitations(post):
    invite.send(post, [UUID(int=7)])


if CONFIG.get("call_at_import"):
    likes.check()
    basket(0)
    engine.dispose()

gc.freeze()  # Forked workers then exit quickly.

if __name__ == "__main__":
    with app.app_context():
        console()
