"""The only middleware: request checks, security headers, error responses and request metrics.

It wraps the whole application, so every response gets the headers and is counted, and no error
reaches a client as a stack trace.
"""

from collections.abc import Awaitable
from time import perf_counter
from typing import Final

from starlette.requests import ClientDisconnect, Request
lazy from starlette.types import ASGIApp, Message, Receive, Scope, Send

from fencepost.campus.api.operations import JSON_TYPE
from fencepost.campus.problems import Problem, to_problem
from fencepost.campus.web.paths import route_path
from fencepost.campus.web.render import is_current_static_url, problem_response
from fencepost.operations.root_path import set_root_path
lazy from fencepost.campus.service import Campus
lazy from fencepost.campus.settings import Settings

BODY_MAX: Final = 64 * 1024  # An activity has 1,400 characters, and an escaped one up to 12 bytes.
_SAFE_METHODS: Final = frozenset({"GET", "HEAD", "OPTIONS", "TRACE"})
_PROTECTED_PATHS: Final = ("/api/", "/metrics", "/openapi.json")
_OPERATOR_PATHS: Final = ("/api/hot", "/metrics", "/openapi.json")
_PROXY_HEADERS: Final = (b"forwarded", b"x-forwarded-for", b"x-forwarded-host", b"x-real-ip")
_COMMON_HEADERS: Final = (
    (b"cross-origin-resource-policy", b"same-origin"),
    # With no-referrer, browsers would send "Origin: null" with this site's own forms.
    (b"referrer-policy", b"same-origin"),
    (b"x-content-type-options", b"nosniff"),
    (b"x-frame-options", b"DENY"),
)
# JSON loads and runs nothing, so its policy is stricter and shorter than a page's.
_JSON_HEADERS: Final = (
    (b"content-security-policy", b"default-src 'none'; frame-ancestors 'none'"),
    *_COMMON_HEADERS,
)
_PAGE_HEADERS: Final = (
    (
        b"content-security-policy",
        b"default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self';"
        b" connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'",
    ),
    (b"cross-origin-opener-policy", b"same-origin"),
    (b"permissions-policy", b"camera=(), geolocation=(), microphone=(), payment=()"),
    *_COMMON_HEADERS,
)


class RequestMiddleware:
    """ASGI middleware that expects the running ``Campus`` in ``app.state.campus``."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        campus: Campus = scope["app"].state.campus
        scope["campus"] = campus
        if campus.settings.root_path:
            set_root_path(scope, campus.settings.root_path)
        # The mount of the static files changes the scope's root path.
        path, root = route_path(scope), scope.get("root_path", "")
        started = perf_counter()
        status = 0

        def send_with_headers(message: Message) -> Awaitable[None]:
            nonlocal status
            if message["type"] == "http.response.start":
                status = message["status"]
                caching = (b"cache-control", _cache_control(scope, path, status))
                security = _JSON_HEADERS if JSON_TYPE in message["headers"] else _PAGE_HEADERS
                message["headers"] = [*message["headers"], *security, caching]
            return send(message)

        try:
            # As in Starlette, the first of several headers with one name counts.
            headers: dict[bytes, bytes] = dict(reversed(scope["headers"]))
            _check_host(headers, campus.settings)
            if scope["method"] not in _SAFE_METHODS:
                _check_origin(headers)
            if campus.settings.authenticates and path.startswith(_PROTECTED_PATHS):
                _check_credentials(Request(scope), campus)
            await self._app(scope, _limit_body(headers, receive), send_with_headers)
        except ClientDisconnect:
            pass
        except Exception as error:
            if status:
                raise  # The response has started, so only closing the connection reports the error.
            problem = to_problem(error)
            scope["root_path"] = root
            await problem_response(Request(scope), problem)(scope, receive, send_with_headers)
            campus.metrics.problems.labels(problem.slug).inc()
        finally:
            route = getattr(scope.get("route"), "path", None)
            campus.metrics.record_request(scope["method"], route, status, perf_counter() - started)


def _check_credentials(request: Request, campus: Campus) -> None:
    """Require the access token. A signed-in administrator may read the operator endpoints too.

    A session never opens the rest of the API, whose callers can act as any user.
    """
    sessions = campus.sessions
    for_operators = campus.provider is not None and route_path(request.scope) in _OPERATOR_PATHS
    if not (for_operators and sessions.is_admin(sessions.read(request))):
        sessions.check_bearer(request)


def _check_host(headers: dict[bytes, bytes], settings: Settings) -> None:
    """Reject unknown host names, which prevents DNS rebinding, and a proxy without sign-in."""
    if not settings.authenticates and not headers.keys().isdisjoint(_PROXY_HEADERS):
        advice = "If you run this campus, set FENCEPOST_TOKEN or use --oidc-issuer."
        raise Problem("forbidden", "Behind a proxy, campus needs sign-in.", advice=advice)
    host = headers.get(b"host", b"").decode("latin-1").lower()
    name, _, port = host.rpartition(":")
    if not port.isdecimal() or len(port) > 5:
        name = host
    if not settings.serves(name):
        raise Problem(
            "host-refused",
            f"The host name {name[:100]!r} is not allowed. If it is a name of this site, start"
            " campus with --allow-host (or FENCEPOST_ALLOW_HOST) to serve it.",
        )


def _check_origin(headers: dict[bytes, bytes]) -> None:
    """Reject a request that another site made the browser send.

    Browsers report the source in Sec-Fetch-Site, and older ones in Origin. Programs send neither.
    """
    site, origin = headers.get(b"sec-fetch-site", b"none"), headers.get(b"origin")
    if site not in (b"same-origin", b"none") or (
        origin is not None
        and origin.partition(b"//")[2].lower() != headers.get(b"host", b"").lower()
    ):
        raise Problem("forbidden", "Another site sent this request. Nothing was changed.")


def _limit_body(headers: dict[bytes, bytes], receive: Receive) -> Receive:
    """Wrap ``receive`` so that a body of more than ``BODY_MAX`` bytes causes a 413."""
    declared = headers.get(b"content-length")
    # int() raises on a very long string of digits, and float() does not.
    if declared is not None and (not declared.isdigit() or float(declared) > BODY_MAX):
        raise _too_large()
    received = 0

    async def receive_limited() -> Message:
        nonlocal received
        message = await receive()
        received += len(message.get("body", b""))
        if received > BODY_MAX:
            raise _too_large()
        return message

    return receive_limited


def _too_large() -> Problem:
    return Problem("body-too-large", f"The body must not exceed {BODY_MAX} bytes.")


def _cache_control(scope: Scope, path: str, status: int) -> bytes:
    if not path.startswith("/static/"):
        # Like buttons differ by visitor, and the Back button must not show an outdated one.
        return b"no-store"
    if status == 200 and is_current_static_url(path, scope["query_string"]):
        return b"public, max-age=31536000, immutable"
    return b"no-cache"
