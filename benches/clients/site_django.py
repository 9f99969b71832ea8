"""A Django site whose reads all hit its cache. This module is also the site's URLconf."""

import asyncio
import io
from collections.abc import AsyncIterator, Callable
from functools import partial
from typing import Any

import django
from django.conf import settings
from django.core.cache import cache
from django.core.handlers.wsgi import WSGIHandler
from django.http import HttpResponse
from django.template import engines
from django.urls import path
from django.utils import translation
from django.views.decorators.cache import cache_page

from benches.clients import RunRound
from benches.clients.site_hits import KEYS, PER_LIST, TTL, VALUE, hit_rounds, load

type Workload = tuple[Callable[[int], object], object]
"""A call, and its expected result."""

_APP = "fencepost.integrations.django"
_NEAR = {"prefixes": ["product:", "template.cache.", "views.decorators.cache."]}
_MIDDLEWARE = [
    "django.middleware.security.SecurityMiddleware",
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.middleware.locale.LocaleMiddleware",
    "django.middleware.common.CommonMiddleware",
    "django.middleware.csrf.CsrfViewMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.middleware.clickjacking.XFrameOptionsMiddleware",
]
_CARD = "<li><a href='/desks/7'>Oak desk</a> 249.50</li>\n"
_FRAGMENTS = (
    "{% load cache %}{% for id in ids %}"
    "{% cache ttl card id %}{{ card|safe }}{% endcache %}"
    "{% endfor %}"
)
urlpatterns = []


def _product(id: int) -> dict:
    return load(VALUE)


def _translated() -> Workload:
    if _APP in settings.INSTALLED_APPS:
        from fencepost.integrations.django import get_client

        product = get_client().cache("shop", ttl=TTL).cached()(_product)
    else:

        def product(id: int) -> dict:
            key = f"product:{id}:{translation.get_language()}"
            return cache.get_or_set(key, partial(_product, id))

    for id in range(KEYS):
        product(id)

    def in_german(id: int) -> dict:
        if translation.get_language() != "de":  # Each thread has its own language.
            translation.activate("de")
        return product(id)

    return in_german, VALUE


def _get() -> Workload:
    cache.set_many({f"product:{id}": VALUE for id in range(KEYS)})
    return lambda id: cache.get(f"product:{id}"), VALUE


def _get_many() -> Workload:
    keys = [f"product:{id}" for id in range(KEYS + PER_LIST)]
    cache.set_many(dict.fromkeys(keys, VALUE))
    return lambda id: [*cache.get_many(keys[id : id + PER_LIST]).values()], [VALUE] * PER_LIST


def _fragments() -> Workload:
    template = engines["django"].from_string(_FRAGMENTS)
    context = {"ids": range(PER_LIST), "ttl": TTL, "card": lambda: load(_CARD)}
    return _requests(lambda request: HttpResponse(template.render(context)), _CARD * PER_LIST)


def _page() -> Workload:
    html = _CARD * 1000
    return _requests(cache_page(TTL)(lambda request: HttpResponse(load(html))), html)


def _requests(view: Callable[..., Any], html: str) -> Workload:
    urlpatterns.append(path("", view))
    handler = WSGIHandler()
    environ = {"REQUEST_METHOD": "GET", "PATH_INFO": "/", "HTTP_HOST": "shop"}

    def request(_: int) -> bytes:
        response = handler(environ | {"wsgi.input": io.BytesIO()}, lambda *_: None)
        response.close()
        return response.content

    return request, html.encode()


_WORKLOADS = {
    "translated": _translated,
    "get_many": _get_many,
    "near_get": _get,
    "near_fragments": _fragments,
    "near_page": _page,
}


async def _site(backend: str, url: str, workload: str) -> AsyncIterator[RunRound]:
    library = backend.partition(".")[0]
    apps = ["django.contrib.auth", "django.contrib.contenttypes"]
    alias = {"BACKEND": backend, "LOCATION": url, "KEY_PREFIX": library, "TIMEOUT": TTL}
    if library == "fencepost":
        apps.append(_APP)
        alias["OPTIONS"] = {"near": _NEAR} if workload.startswith("near") else {}
    settings.configure(
        SECRET_KEY="benchmark",
        ALLOWED_HOSTS=["shop"],
        ROOT_URLCONF=__name__,
        INSTALLED_APPS=apps,
        MIDDLEWARE=_MIDDLEWARE,
        TEMPLATES=[{"BACKEND": "django.template.backends.django.DjangoTemplates"}],
        CACHES={"default": alias},
        FENCEPOST={"LOCATION": url},
    )
    django.setup()
    call, expected = await asyncio.to_thread(_WORKLOADS[workload])
    yield await hit_rounds(call, expected, is_peer=library != "fencepost")


fencepost = partial(_site, f"{_APP}.FencepostCache")
rediscache = partial(_site, "django.core.cache.backends.redis.RedisCache")
django_redis = partial(_site, "django_redis.cache.RedisCache")
