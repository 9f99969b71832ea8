"""Decide who may use the dashboard: host names, authentication and cross-site requests."""

import base64
import hmac
import inspect
import ipaddress
import re
from collections.abc import Awaitable, Callable, Iterable
from typing import Final

from starlette.concurrency import run_in_threadpool
from starlette.datastructures import Headers, MutableHeaders
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import PlainTextResponse
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from fencepost._core.typed import host_names
from fencepost.errors import Refused

Authorize = Callable[[Request], bool | Awaitable[bool]]

_MIN_TOKEN_CHARS: Final = 16  # Attempts are not rate-limited, so the token must be unguessable.
_HOST: Final = re.compile(r"(?:\[(?P<ipv6>[0-9a-f:.]+)\]|(?P<name>[a-z0-9._-]+))(?::\d{1,5})?")
_PROXY_HEADERS: Final = ("forwarded", "x-forwarded-for", "x-forwarded-host", "x-real-ip")
RESPONSE_HEADERS: Final = {
    "cache-control": "no-store",
    "content-security-policy": "default-src 'none'; script-src 'self'; style-src 'self'; "
    "img-src 'self'; connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'",
    "cross-origin-resource-policy": "same-origin",
    # With no-referrer, browsers would send "Origin: null" with the dashboard's own forms.
    "referrer-policy": "same-origin",
    "x-content-type-options": "nosniff",
}


def is_loopback(host: str) -> bool:
    """Return whether a host name or IP address always refers to this machine."""
    address = _ip_address(host.removeprefix("::ffff:"))
    return host == "localhost" if address is None else address.is_loopback


class AccessPolicy:
    """The checks that every request must pass. ``create_app`` documents the arguments."""

    def __init__(
        self,
        token: str | None,
        authorize: Authorize | None,
        local_only: bool,
        allowed_hosts: Iterable[str],
    ) -> None:
        if token is None and authorize is None and not local_only:
            raise Refused("pass token or authorize, or local_only=True for development")
        if token is not None and (
            not isinstance(token, str) or len(token.strip()) < _MIN_TOKEN_CHARS
        ):
            raise Refused(f"token must be a string of at least {_MIN_TOKEN_CHARS} characters")
        self._token = token and token.strip()
        self._authorize = authorize
        self._local_only = local_only
        self._hosts = {"localhost"}
        listed = [allowed_hosts] if isinstance(allowed_hosts, str) else allowed_hosts
        for host in host_names(listed):
            if not (name := _host_name(host)):
                raise Refused(f"an allowed host must be a name like ops.example.com, got {host!r}")
            self._hosts.add(name)

    async def check(self, request: Request) -> None:
        """Raise ``HTTPException`` unless the request is allowed."""
        headers = request.headers
        host = _host_name(headers.get("host", ""))
        # This prevents DNS rebinding, which needs a name. IP addresses are therefore accepted.
        if host not in self._hosts and _ip_address(host) is None:
            raise HTTPException(
                400, "Unknown host name. If it is yours, add it to --allow-host or allowed_hosts."
            )
        if self._local_only and not (is_loopback(host) and _is_local(request)):
            raise HTTPException(
                403, "Remote or proxied access needs a token instead of local_only."
            )
        if self._token and not hmac.compare_digest(
            _credential(headers).strip(), self._token.encode()
        ):
            challenge = {"www-authenticate": 'Basic realm="fencepost", charset="UTF-8"'}
            raise HTTPException(401, "Use any user name, and the token as password.", challenge)
        if self._authorize is not None:
            allowed = await run_in_threadpool(self._authorize, request)
            # Only True counts, so that returning a redirect or an anonymous user denies access.
            if (await allowed if inspect.isawaitable(allowed) else allowed) is not True:
                raise HTTPException(403, "You are not allowed to use this dashboard.")
        if request.method not in ("GET", "HEAD") and not _is_same_origin(headers):
            raise HTTPException(403, "Actions must come from the dashboard. Nothing was changed.")


class AccessMiddleware:
    """Applies an ``AccessPolicy`` and adds security headers to responses."""

    def __init__(self, app: ASGIApp, policy: AccessPolicy) -> None:
        self._app = app
        self._policy = policy

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        async def send_with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                MutableHeaders(scope=message).update(RESPONSE_HEADERS)
            await send(message)

        app = self._app
        if scope["type"] == "http":
            try:
                await self._policy.check(Request(scope))
            except HTTPException as error:
                app = PlainTextResponse(str(error.detail), error.status_code, error.headers)
        await app(scope, receive, send_with_headers)


def _ip_address(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        return ipaddress.ip_address(host)
    except ValueError:
        return None


def _host_name(header: str) -> str:
    """Return a Host header without its port, or an empty string if it is malformed."""
    match = _HOST.fullmatch(header.lower())
    return (match["ipv6"] or match["name"]) if match else ""


def _is_local(request: Request) -> bool:
    # A server gets a root path only behind a proxy. Starlette's Mount keeps it as app_root_path.
    prefix = request.scope.get("app_root_path", request.scope.get("root_path"))
    proxied = prefix or any(name in request.headers for name in _PROXY_HEADERS)
    return not proxied and request.client is not None and is_loopback(request.client.host)


def _credential(headers: Headers) -> bytes:
    """Return the bearer token or the Basic password of a request."""
    scheme, _, value = headers.get("authorization", "").partition(" ")
    if scheme.lower() == "bearer":
        return value.encode("latin-1")
    try:
        return base64.b64decode(value).partition(b":")[2] if scheme.lower() == "basic" else b""
    except ValueError:
        return b""


def _is_same_origin(headers: Headers) -> bool:
    """Check the headers that a page cannot forge. A request with neither of them fails.

    Browsers send Sec-Fetch-Site only over HTTPS and to loopback, but Origin with every POST.
    """
    if "sec-fetch-site" in headers:
        return headers["sec-fetch-site"] == "same-origin"
    return headers.get("origin", "").partition("://")[2].lower() == headers["host"].lower()
