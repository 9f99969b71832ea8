"""A request that reads three rows and commits, and never uses fencepost."""

import itertools
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from functools import partial

from benches.clients import Round, RunRound, in_threads

PRODUCTS = 10_000
_IDS = itertools.cycle(range(1, PRODUCTS + 1))
_like_caches = []  # A site keeps them, with their flushers.


def _sqlalchemy(
    url: str, database: str, with_cache: bool, *, with_likes: bool = False
) -> Callable[[], list[int]]:
    import sqlalchemy as sa
    from sqlalchemy import orm

    class Base(orm.DeclarativeBase):
        pass

    class Product(Base):
        __tablename__ = "products"
        id = sa.Column(sa.Integer, primary_key=True)
        title = sa.Column(sa.Text)
        price = sa.Column(sa.Integer)

    class Like(Base):
        __tablename__ = "likes"
        product_id = sa.Column(sa.ForeignKey(Product.id), primary_key=True)
        user_id = sa.Column(sa.Integer, primary_key=True)

    engine = sa.create_engine(database)
    if with_cache:
        from fencepost import Client

        client = Client.from_url(url)
        assert client.cache("prices").get(1, lambda: 7) == 7
    if with_cache and with_likes:
        from fencepost.likes import SqlLikes

        store = SqlLikes(engine, item=Product.id, likes=Like, count=None, liked_at=None)
        store.create_tables()
        likes = client.likes("products", store=store)
        _like_caches.append(likes)
        assert likes.like(1, 7).count == 1

    def request() -> list[int]:
        with orm.Session(engine) as session, session.begin():
            return [session.get(Product, next(_IDS)).price for _ in range(3)]

    return request


def _django(url: str, database: str, with_cache: bool) -> Callable[[], list[int]]:
    import django
    from django.conf import settings
    from django.core.cache import cache
    from django.core.signals import request_finished, request_started
    from django.db import models, transaction
    from sqlalchemy import make_url

    parts = make_url(database)
    default = {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": parts.database,
        "USER": parts.username,
        "HOST": parts.query["host"],
        "CONN_MAX_AGE": None,
    }
    integration = {
        "INSTALLED_APPS": ["fencepost.integrations.django"],
        "FENCEPOST": {"LOCATION": url},
        "CACHES": {"default": {"BACKEND": "fencepost.integrations.django.FencepostCache"}},
    }
    settings.configure(
        SECRET_KEY="benchmark", DATABASES={"default": default}, **integration if with_cache else {}
    )
    django.setup()
    assert cache.get_or_set("price", lambda: 7) == 7

    class Product(models.Model):
        id = models.IntegerField(primary_key=True)
        title = models.TextField()
        price = models.IntegerField()

        class Meta:
            app_label = "shop"
            db_table = "products"

    def request() -> list[int]:
        request_started.send(None)
        with transaction.atomic():
            prices = [Product.objects.get(pk=next(_IDS)).price for _ in range(3)]
        request_finished.send(None)
        return prices

    return request


_SITES = {
    "sqlalchemy": _sqlalchemy,
    "likes": partial(_sqlalchemy, with_likes=True),
    "django": _django,
}


async def _site(site: str, url: str, database: str, *, with_cache: bool) -> AsyncIterator[RunRound]:
    request = _SITES[site](url, database, with_cache)

    def checked() -> None:
        assert request() == [7, 7, 7]

    repeat = in_threads(checked, 1)

    async def run(seconds: float) -> Round:
        return replace(await repeat(seconds), server_cpu=None)

    yield run


fencepost = partial(_site, with_cache=True)
plain = partial(_site, with_cache=False)
