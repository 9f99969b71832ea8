"""The page that explains a key of a native cache."""

import json
import re
import shlex
from typing import Final, NamedTuple
from urllib.parse import unquote

from starlette.requests import Request
from starlette.responses import Response

from fencepost._context import ClientContext
from fencepost.dashboard.monitor import Monitor
from fencepost.dashboard.pages import render
from fencepost.dashboard.site import site_of
from fencepost.operations.cache import KeyReport, explain, find_similar, meant_key, meant_name

_HOT_KEY: Final = re.compile(r"(cache|likes):([^:]+):.")
_BADGE: Final = re.compile(r"\shot\s*$")
_NO_CACHE_KEYS: Final = {
    r"^\s*likes:[^:]+:.": "it is an item of a like cache, which this page cannot explain.",
    r"~[0-9a-f]{16}\s*$": "its end is a hash. Enter the whole key instead.",
}


class _Lookup(NamedTuple):
    name: str
    key: str
    report: KeyReport | None

    @property
    def is_found(self) -> bool:
        return self.report is not None and self.report.is_in_use


async def cache(request: Request) -> Response:
    """Explain one cache key."""
    monitor: Monitor = request.app.state.monitor
    query = request.query_params
    # The result of an action stays with its own key.
    is_result = "done" in query
    name, key, report = await monitor.run(
        _find, monitor.client, query.get("name", ""), query.get("key", ""), is_result
    )
    missing = [key] if report and report.is_missing else []
    similar = await monitor.run(find_similar, monitor.client, name, missing)
    reasons = [why for form, why in _NO_CACHE_KEYS.items() if missing and re.search(form, key)]
    has_traces = report and (report.is_in_use or report.shards or report.revision_floor is not None)
    is_native = bool(report and (is_result or has_traces or similar.has_entries))
    site = site_of(request)
    is_alias = site is not None and name in site.cache_aliases
    alias = name if is_alias or (name and site is None) else "default"
    may_be_django = key and not reasons and (not is_native or (is_alias and missing))
    return render(
        request,
        "cache.html",
        name=name,
        key=key,
        report=report,
        is_native=is_native,
        similar=similar,
        remark=f"If you copied this from “Hot keys”, {reasons[0]}" if reasons else "",
        alias=alias,
        django_command=_deletion(alias, key) if may_be_django else "",
    )


async def _find(client: ClientContext, name: str, key: str, is_exact: bool) -> _Lookup:
    """Look up the text as it is, and then without the badge that follows a hot key."""
    # A name from "Hot keys" includes the name of its cache, and can be pasted into either field.
    if not key and _HOT_KEY.match(name.strip()):
        name, key = "", name
    typed = await _look_up(client, name, key, is_exact)
    if typed.is_found or is_exact or not _BADGE.search(key):
        return typed
    plain = await _look_up(client, name, _BADGE.sub("", key), is_exact)
    return plain if plain.is_found or _HOT_KEY.match(key.strip()) else typed


async def _look_up(client: ClientContext, name: str, key: str, is_exact: bool) -> _Lookup:
    hot = _HOT_KEY.match(key.strip())
    if hot and not name.strip():
        name = unquote(hot[2])
    name = await meant_name(client, name)
    if not (name and key):
        return _Lookup(name, key, None)
    key = await meant_key(client, name, key)
    report = await explain(client, name, key)
    if hot and hot[1] == "cache" and report.is_missing and not is_exact:
        # The name may be left from the previous lookup.
        owner, own_key = unquote(hot[2]), hot.string[hot.end(2) + 1 :]
        found = await explain(client, owner, own_key)
        if owner != name and not found.is_missing:
            return _Lookup(owner, own_key, found)
    return _Lookup(name, key, report)


def _deletion(alias: str, key: str) -> str:
    """Return the command that deletes a key of Django's cache, and prints whether it existed."""
    quoted_alias, quoted_key = (json.dumps(text, ensure_ascii=False) for text in (alias, key))
    code = (
        f"from django.core.cache import caches; print(caches[{quoted_alias}].delete({quoted_key}))"
    )
    return f"python manage.py shell -c {shlex.quote(code)}"
