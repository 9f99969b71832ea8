"""A FastAPI site on asyncpg. Its lifespan runs the flushers, the relay and the worker."""

import asyncio
import functools
import inspect
import time
from typing import Annotated

import sqlalchemy as sa
from fastapi import BackgroundTasks, Body, Depends, FastAPI, Request, Response
from sentry_sdk.integrations.asyncpg import AsyncPGIntegration
from sentry_sdk.integrations.fastapi import FastApiIntegration
from sentry_sdk.integrations.sqlalchemy import SqlalchemyIntegration
from sentry_sdk.integrations.starlette import StarletteIntegration
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from fencepost import AsyncClient
from fencepost.integrations.alembic import create_tables
from fencepost.integrations.fastapi import lifespan
from fencepost.integrations.sqlalchemy import invalidate_on_commit
from fencepost.jobs import Backoff, outbox
from fencepost.likes import AsyncSqlLikes, LikeOptions
from fencepost.sql.gate import AsyncSqlGate
from rehearsal.sites import tables
from rehearsal.sites.common import (
    CONFIG,
    SHARDS,
    TIMEOUT,
    action,
    async_answer,
    async_console,
    call_service,
    index_title,
    vote_answer,
)
from rehearsal.sites.headlines import Headlines, pause_load, post_of
from rehearsal.sites.monitoring import start_sentry
from rehearsal.sites.tables import Post

start_sentry(
    StarletteIntegration(), FastApiIntegration(), SqlalchemyIntegration(), AsyncPGIntegration()
)

engine = create_async_engine(tables.database_url("asyncpg"), **tables.POOL)
if CONFIG.get("tenants"):
    sa.event.listen(engine.sync_engine, "begin", tables.choose_tenant)

client = AsyncClient.from_url(CONFIG["redis"], timeout=TIMEOUT)
cache = client.cache("posts", ttl=1800)
catalog = client.cache("catalog", ttl=1800)
store = AsyncSqlLikes(engine, **tables.like_store())
likes = client.likes("posts", store=store, options=LikeOptions(shards=SHARDS))
queue = client.jobs("default")
relay = outbox.AsyncRelay(client, engine)
gate = AsyncSqlGate(engine)


async def save_many(batch):
    async with engine.begin() as connection:
        entries = await connection.run_sync(gate.admit, batch)
        await connection.run_sync(tables.save_drafts, entries)


drafts = client.cache("drafts", shards=SHARDS, on_down="raise").behind(save_many, gate=gate)
services = [client, likes, drafts, relay, queue]

KINDS = {"up": 0, "down": 1}
if CONFIG.get("votes"):
    vote_store = AsyncSqlLikes(engine, **tables.vote_store("code", KINDS))
    vote_options = LikeOptions(shards=SHARDS, keep_warm=True)
    votes = client.reactions("votes", store=vote_store, options=vote_options)
    services.append(votes)

app = FastAPI(lifespan=lifespan(*services))


async def committing_session():
    async with AsyncSession(engine) as session, session.begin():
        yield session


Database = Annotated[AsyncSession, Depends(committing_session)]
Arguments = Annotated[list[int], Body()]


@app.post("/pay")
async def pay(arguments: Arguments, session: Database, tasks: BackgroundTasks):
    [post] = arguments
    async with client.lock(f"invoice:{post}", wait=30):
        if await session.run_sync(tables.pay, post):
            row = await session.get_one(Post, post)
            row.title = "Paid"
            await cached_title.invalidate(post=post)
            await index.send(post)
    tasks.add_task(asyncio.sleep, 2)
    return {"value": None}


@app.post("/pay_with_receipt")
async def pay_with_receipt(arguments: Arguments, session: Database, tasks: BackgroundTasks):
    [post] = arguments
    async with client.lock(f"invoice:{post}"):
        await session.run_sync(tables.pay, post)
    tasks.add_task(send_receipt, post)
    return {"value": None}


async def send_receipt(post):
    async with client.lock(f"invoice:{post}", wait=3):
        call_service("receipt", post)


# The changelog's upgrade step adds this option, which 2.1.0 lacks.
IGNORE = {"ignore": ["response"]} if "ignore" in inspect.signature(cache.cached).parameters else {}


@app.post("/product")
@cache.cached(lambda arguments, response: f"product:{arguments[0]}", **IGNORE)
async def product(arguments: Arguments, response: Response) -> dict[str, str]:
    response.status_code = 404
    return {"value": "There is no such product."}


@app.post("/{name}")
async def view(name: str, request: Request):
    return await async_answer(name, await request.json())


@queue.job(**CONFIG.get("task_options", {}))
async def mail(post: int) -> None:
    await asyncio.to_thread(call_service, "mail", post)


@queue.job(key=lambda post: f"credit:{post}", unique=3600, backoff=Backoff(8))
async def credit(post: int) -> None:
    async with engine.begin() as connection:
        await connection.run_sync(tables.credit_once, post)
    call_service("receipt", post)


@queue.job(retries=2, backoff=Backoff(0.2))
async def buggy(post: int) -> None:
    call_service("buggy", post)
    raise KeyError("price")


@queue.job()
async def unstorable(post: int):
    call_service("unstorable", post)
    return object()


@queue.job(time_limit=1, retries=1, backoff=Backoff(0.2))
async def export(post: int) -> None:
    await asyncio.to_thread(call_service, "export", post)


@queue.job(key=lambda post, price: f"price:{post}", debounce=5)
async def push_price(post: int, price: int) -> None:
    call_service(f"price {price}", post)
    call_service("price", post)


@queue.job()
async def thumbnail(post: int) -> None:
    async with AsyncClient.from_url(CONFIG["redis"], timeout=TIMEOUT) as own:
        await own.cache("thumbnails").set(str(post), "image")
    call_service("thumbnail", post)


@queue.job()
async def invalidate_feeds(post: int) -> None:
    for user in range(2000):
        await feed.invalidate(user)
    call_service("feeds", post)


@cache.cached()
async def feed(user: int, page: int = 1, size: int = 20, archived: bool = False) -> list[int]:
    return []


@cache.cached("title:{post}")
async def cached_title(session: AsyncSession, post: int) -> str:
    return (await session.get_one(Post, int(post))).title


@catalog.cached()
async def cached_price(post: int) -> int:
    call_service("price lookup", post)
    async with engine.connect() as connection:
        return await connection.scalar(tables.PRICE, {"post": post})


@catalog.cached()
async def cached_offer(post: int) -> str:
    call_service("offer", post)
    return f"{await cached_price(post)} EUR"


@action
async def migrate():
    async with engine.begin() as connection:
        await connection.run_sync(create_tables)


@action
async def title(post):
    async with AsyncSession(engine) as session:
        return await cached_title(session, post)


@action
async def detail(post, user):
    async with AsyncSession(engine) as session:
        row = await session.get_one(Post, post)
        status = await likes.status(post, user)
        return [row.title, await cached_title(session, post), status.count]


@action
async def rename(post, text, commit=True):
    async with AsyncSession(engine) as session:
        row = await session.get_one(Post, post)
        row.title = text
        invalidate_on_commit(session, cache, cached_title.key(post=post))
        if commit:
            await session.commit()
        else:
            await cached_title(session, post)


@action
async def report(post):
    async def load():
        call_service("report", post)
        time.sleep(1)  # The loader blocks its event loop.
        return post

    return await cache.get(f"report:{post}", load)


@action
async def slow_report(post):
    async def load():
        call_service("report", post)
        await asyncio.sleep(12)
        return post

    return await cache.get(f"report:{post}", load)


@action
async def ranking(post):
    async def load():
        await asyncio.to_thread(call_service, "ranking", post)
        return post

    return await cache.get(f"ranking:{post}", load)


@action
async def clear_feeds():
    await feed.clear()


@action
async def price(post):
    return await cached_price(post)


@action
async def offers(posts):
    return [await cached_offer(post) for post in posts]


@action
async def clear_catalog():
    await catalog.clear()


@action
async def preview(post):
    @cache.cached(f"preview:{post}")
    async def render() -> int:
        call_service("preview", post)
        return post

    return await render()


@action
async def fill_basket(post):
    await cache.set(f"basket:{post}", ["lamp"])


@action
async def keep_basket(post):
    await cache.touch(f"basket:{post}", ttl=1800)


@action
async def basket(post):
    entry = await cache.peek(f"basket:{post}")
    return entry and entry.value


@action
async def page(posts, user):
    statuses = await likes.status_many(posts, user)
    return [[status.count, status.liked] for status in statuses.values()]


@action
async def like_count(post, user):
    return (await likes.status(post, user)).count


@action
async def like(post, user, liked=True, durability=None):
    return (await likes.set(post, user, liked=liked, durability=durability)).liked


@action
async def vote(post, user, choice):
    click = votes.react(post, user, KINDS[choice]) if choice else votes.unreact(post, user)
    return vote_answer(await click, KINDS)


@action
async def vote_page(posts, user):
    statuses = await votes.status_many(posts, user)
    return [vote_answer(status, KINDS) for status in statuses.values()]


@action
async def check_votes():
    await votes.check(on_down="log")


@action
async def preload_likes(posts):
    await likes.preload(posts)


@action
async def reload_likes(post):
    await likes.invalidate(post)


@action
async def send(task, post):
    await globals()[task].send(post)


@action
async def order(post):
    async with AsyncSession(engine) as session, session.begin():
        if (await session.execute(tables.ADD_ORDER, {"post": post})).rowcount:
            await session.run_sync(outbox.add, mail, post)


@action
async def change_price_twice(post):
    async with AsyncSession(engine) as session, session.begin():
        await session.run_sync(outbox.add, push_price, post, 10)
        await asyncio.sleep(2)
        await push_price.send(post, 20)


@action
async def dead_jobs():
    return (await queue.count()).dead


@action
async def append_under_timed_lock(post):
    async def append(post):
        async with AsyncSession(engine) as session:
            row = await session.get_one(Post, post)
            await asyncio.sleep(0.02)  # Without the lock, the calls would overlap here.
            row.title += "!"
            await session.commit()

    timed = functools.wraps(append)(lambda post: append(post))
    await client.lock("post:{post}", wait=30)(timed)(post)


@action
async def append_under_lock(post):
    async with client.lock(f"post:{post}", wait=30), AsyncSession(engine) as session:
        row = await session.get_one(Post, post)
        await asyncio.sleep(0.02)
        row.title += "!"
        await session.commit()


@action
async def hold_lock(post):
    async with client.lock(f"held:{post}"):
        await asyncio.to_thread(call_service, "hold_lock", post)


@action
async def try_lock(post):
    if lease := await client.lock(f"held:{post}").try_acquire():
        await lease.release()
    return bool(lease)


@action
async def send_later(post, seconds):
    await mail.after(seconds=seconds).send(post)


async def load_headline(slug: str) -> str:
    async with AsyncSession(engine) as session:
        text = (await session.get_one(Post, post_of(slug))).title
    await asyncio.to_thread(pause_load, slug)
    return text


headlines = Headlines(client, load_headline)


@action
async def headline(post):
    return [await call for call in headlines.read(post)]


@action
async def edit_headline(post, text, call):
    async with AsyncSession(engine) as session, session.begin():
        row = await session.get_one(Post, post)
        row.title = text
    await asyncio.gather(*headlines.invalidate(post, call))


@action
async def draft(post, body):
    await drafts.set(post, body)


@queue.job()
async def index(post: int) -> None:
    async with AsyncSession(engine) as session:
        index_title(post, (await session.get_one(Post, post)).title)


@action
async def change_password(post):
    """The user's other logins end, and this browser gets a new one."""
    tags = [f"user:{post}"]
    await cache.set(f"login:{post}:old", True, tags=tags)
    async with AsyncSession(engine) as session, session.begin():
        await session.execute(sa.text("UPDATE users SET id = id WHERE id = 1"))
        await cache.invalidate_tags(*tags)
        await cache.set(f"login:{post}:new", True, tags=tags)


@action
async def logins(post):
    return [name for name in ("old", "new") if await cache.peek(f"login:{post}:{name}")]


@queue.job(key=lambda post, page=1: post)
async def import_pages(post: int, page: int = 1) -> None:
    call_service("page", post)
    if page < 3:
        await import_pages.send(post, page + 1)


@queue.job(retries=0)
async def import_feed(post: int) -> None:
    if lease := await client.lock(f"feed:{post}", ttl=3).try_acquire():
        call_service("feed", post)
        await lease.release()


if __name__ == "__main__":
    asyncio.run(async_console())
