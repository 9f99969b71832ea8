"""OpenID Connect sign-in: the authorization code flow with PKCE, through Authlib.

Authlib checks the state, and the ID token's signature, issuer, audience, expiry and nonce. This
module needs the ``oidc`` extra and is imported only when a provider is configured.
"""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING, Any, Final

import httpx2
from authlib.common.errors import AuthlibBaseError
from authlib.integrations.starlette_client import OAuth, StarletteOAuth2App
from itsdangerous import BadData, URLSafeTimedSerializer
from joserfc.errors import JoseError

from fencepost.campus.auth.sessions import Identity
from fencepost.campus.auth.throttle import Throttle
from fencepost.campus.logs import log
from fencepost.campus.problems import Problem, retry_later

if TYPE_CHECKING:
    from collections.abc import Mapping

    from starlette.requests import Request
    from starlette.responses import Response

    from fencepost.campus.settings import Settings

_FLOW_COOKIE: Final = "campus_sign_in"
_FLOW_TTL: Final = 600
_SUBJECT_MAX: Final = 255  # From OpenID Connect Core, section 2.


class Provider:
    """The configured provider. Campus contacts it at the first sign-in, not at start-up."""

    def __init__(self, settings: Settings, secret: str) -> None:
        self._issuer = str(settings.oidc_issuer).rstrip("/")
        self._signer = URLSafeTimedSerializer(secret, salt="campus.sign-in")
        self._throttle = Throttle("OpenID Connect sign-in")
        self._client: StarletteOAuth2App = OAuth().register(
            "provider",
            client_id=settings.oidc_client_id,
            client_secret=settings.oidc_client_secret,
            server_metadata_url=f"{self._issuer}/.well-known/openid-configuration",
            client_kwargs={
                "scope": "openid profile email",
                "code_challenge_method": "S256",
                "timeout": 10,
            },
        )

    async def start(self, request: Request) -> Response:
        """Redirect to the provider, and keep the flow's state in a short-lived signed cookie."""
        await self._discover()
        request.scope["session"] = {}  # Authlib stores the state, nonce and PKCE verifier here.
        response = await self._client.authorize_redirect(request, request.url_for("oidc_callback"))
        response.set_cookie(
            _FLOW_COOKIE,
            self._signer.dumps(request.session),
            max_age=_FLOW_TTL,
            path="/auth",
            httponly=True,
            samesite="lax",
            secure=request.url.scheme == "https",
        )
        return response

    async def finish(self, request: Request) -> Identity:
        """Exchange the callback's code for a verified identity.

        Raises:
            Problem: Sign-in failed (403), is throttled (429), or the provider is down (503).
        """
        self._throttle.check(request)
        await self._discover()
        request.scope["session"] = {}
        with contextlib.suppress(BadData):
            cookie = request.cookies.get(_FLOW_COOKIE, "")
            request.scope["session"] = self._signer.loads(cookie, max_age=_FLOW_TTL)
        try:
            audience = {"essential": True, "value": self._client.client_id}
            token = await self._client.authorize_access_token(
                request, claims_options={"aud": audience}
            )
            if "id_token" not in token:  # Authlib would have verified nothing.
                raise ValueError("the provider returned no ID token")
            return _identity(token["userinfo"])
        except httpx2.HTTPError as error:
            raise _unavailable(error) from error
        except (AuthlibBaseError, JoseError, ValueError) as error:
            log.warning("OpenID Connect sign-in was rejected: %r", str(error)[:200])
            self._throttle.record_failure(request)
            raise Problem(
                "forbidden", "Sign-in was cancelled, has expired or was invalid."
            ) from error

    async def _discover(self) -> None:
        """Load the provider's metadata, which Authlib caches, and check its issuer."""
        try:
            issuer = (await self._client.load_server_metadata()).get("issuer")
        except (httpx2.HTTPError, AuthlibBaseError, ValueError) as error:
            raise _unavailable(error) from error
        if str(issuer).rstrip("/") != self._issuer:
            raise _unavailable(
                ValueError(f"its issuer is {issuer}, which differs from --oidc-issuer")
            )


def _identity(claims: Mapping[str, Any]) -> Identity:
    subject, email = claims["sub"], str(claims.get("email") or "")
    if not isinstance(subject, str) or not 0 < len(subject) <= _SUBJECT_MAX:
        raise ValueError("the ID token has an invalid subject")
    name = str(claims.get("name") or claims.get("preferred_username") or email or subject)
    # Lower-casing other scripts could turn a different address into an administrator's.
    verified = claims.get("email_verified") is True and email.isascii()
    return Identity(
        subject, name[:64].encode(errors="replace").decode(), email.lower() if verified else ""
    )


def _unavailable(error: Exception) -> Problem:
    log.warning("cannot use the OpenID Connect provider: %r", error)
    return retry_later("provider-unavailable", "Signing in is not possible right now.")
