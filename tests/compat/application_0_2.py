"""What release 0.2.0 added to the stored data: typed cache entries and Django's keys."""

from django.conf import settings

from fencepost import Client
from fencepost.cache import Codec
from fencepost.integrations.django import FencepostCache
from support.values import EXAMPLES, describe

DJANGO_VALUES = {"count": 7, "none": None, "session:Zoë": {"ids": (1, 2)}}
TYPED_VALUES = EXAMPLES[:31]  # Later examples are not in the fixture.


def typed_functions(client, ttl):
    """Yield a cached function for each example and format, with the value that it returns."""
    for name, codec in {"typed": Codec(), "packed": Codec(format="json", zstd_above=40)}.items():
        for index, (annotation, value) in enumerate(TYPED_VALUES):

            def load(index):
                return TYPED_VALUES[index][1]

            load.__annotations__["return"] = annotation
            cache = client.cache(f"{name}{index}", codec=codec, ttl=ttl, beta=0)
            yield cache.cached("value:{index}")(load), index, value


def django_cache(url):
    if not settings.configured:
        settings.configure(SECRET_KEY="compatibility")
    return FencepostCache(url, {"KEY_PREFIX": "site", "OPTIONS": {"timeout": 30}})


def populate(client, url, ttl):
    for function, index, _ in typed_functions(client, ttl):
        function(index)
    django_cache(url).set_many(DJANGO_VALUES, None)


def check(url):
    """Read everything back. A function's result may be a miss. Django's settings need a process of their own."""
    client = Client.from_url(url, timeout=30)
    for function, index, value in typed_functions(client, 60):
        assert describe(function(index)) == describe(value)
    cache = django_cache(url)
    assert cache.get_many(DJANGO_VALUES) == DJANGO_VALUES
    assert not cache.add("count", 0)
    assert cache.incr("count") == 8
