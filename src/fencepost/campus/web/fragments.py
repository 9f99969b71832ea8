"""Renders the parts of a page that visitors have in common, once per process.

A fragment depends only on its arguments, which are also its key in the cache. Nothing therefore
needs invalidating. Its template cannot reach the session, the clock or the time zone, because the
environment for fragments has none of them. The only value that is filled in later is the CSRF token.
"""

from __future__ import annotations

from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING, Final

import jinja2
from markupsafe import Markup, escape

from fencepost.campus.web.links import linkify

if TYPE_CHECKING:
    from collections.abc import Hashable

    from fencepost.likes import LikeStatus

MAX_FRAGMENTS: Final = 1024  # A card has about 3 KB.
_CSRF_PLACEHOLDER: Final = Markup("<csrf>")  # Users' text is escaped, so it never contains "<".


def seen(activity_id: int, status: LikeStatus | None) -> str:
    """Encode the state of a like button, which the page sends back when it polls."""
    if status is None:
        return f"{activity_id}.x"
    return f"{activity_id}.{int(status.liked)}.{status.count}"


def new_environment() -> jinja2.Environment:
    """Return an autoescaping environment whose filters depend only on their arguments."""
    environment = jinja2.Environment(
        loader=jinja2.FileSystemLoader(Path(__file__).parents[1] / "templates"),
        autoescape=True,
        auto_reload=False,  # Otherwise every include checks its file.
        undefined=jinja2.StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    environment.filters["seen"] = lambda card: seen(card.activity.id, card.status)
    environment.filters["linkify"] = linkify
    return environment


_templates: Final = new_environment()


def shared(name: str, csrf: str = "", /, **arguments: Hashable) -> Markup:
    """Return the template ``name`` for these arguments, with one visitor's CSRF token."""
    return Markup(str(escape(csrf)).join(_parts(name, **arguments)))  # noqa: S704


@lru_cache(maxsize=MAX_FRAGMENTS)
def _parts(name: str, /, **arguments: Hashable) -> tuple[str, ...]:
    """Render a fragment, and split it wherever the CSRF token belongs."""
    html = _templates.get_template(name).render(arguments, csrf=_CSRF_PLACEHOLDER)
    return tuple(html.split(_CSRF_PLACEHOLDER))
