"""A post's title, cached under each kind of key. Both releases read and invalidate it in a deploy."""

from rehearsal.sites.common import CONFIG, call_service, service_state

KEYS = ["headline:{slug}", None, lambda slug: f"teaser:{slug}"]


def post_of(slug):
    return int(slug.removeprefix("post-"))


def pause_load(slug):
    """Let a scenario pause a load that has read its row."""
    if service_state("headline"):
        call_service("headline", post_of(slug))


class Headlines:
    """Caches ``load(slug)``. With an async client, the methods return lists of awaitables."""

    def __init__(self, client, load, **options):
        self._cache = client.cache(CONFIG.get("headline_cache", "headlines"), ttl=1800)
        self.functions = [
            self._cache.cached(key, tags=["story:{slug}"], **options)(load) for key in KEYS
        ]

    def read(self, post):
        return [function(f"post-{post}") for function in self.functions]

    def invalidate(self, post, call):
        slug = f"post-{post}"
        match call:
            case "function.invalidate()":
                return [function.invalidate(slug) for function in self.functions]
            case "function.clear()":
                return [function.clear() for function in self.functions]
            case "cache.invalidate()":
                return [self._cache.invalidate(function.key(slug)) for function in self.functions]
            case "cache.invalidate_tags()":
                return [self._cache.invalidate_tags(f"story:{slug}")]
        raise ValueError(call)
