"""Signed sessions, CSRF tokens and the access token."""

from __future__ import annotations

import contextlib
import hashlib
import hmac
import os
import secrets
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from itsdangerous import BadData, URLSafeTimedSerializer

from fencepost.campus.problems import Problem
from fencepost.campus.throttle import Throttle
from fencepost.errors import Refused

if TYPE_CHECKING:
    from pathlib import Path

    from starlette.requests import HTTPConnection
    from starlette.responses import Response

COOKIE = "campus"
SESSION_LIFE = 30 * 86_400


@dataclass(frozen=True)
class Session:
    """A visitor's session.

    Args:
        key: A random value that changes at each sign-in. The CSRF token is derived from it.
        name: The user id, or None before sign-in.
        proof: A MAC which shows that the visitor has authenticated, or an empty string.
        fresh: Whether the browser has yet to receive the cookie.
    """

    key: str
    name: str | None = None
    proof: str = ""
    fresh: bool = False


class Sessions:
    """Stores sessions in a signed cookie, so that every campus process can read them.

    Args:
        secret: The signing key.
        token: The access token that visitors and API clients must present, if any.
    """

    def __init__(self, secret: str, token: str | None = None) -> None:
        self._secret = secret.encode()
        self._token = token
        self._sign_ins = Throttle("sign-in")
        self._api_calls = Throttle("API authentication")
        self._signer = URLSafeTimedSerializer(secret, salt="campus.session")

    def read(self, request: HTTPConnection) -> Session:
        """Return the request's session, or a fresh one if the cookie is missing or invalid."""
        try:
            payload = self._signer.loads(request.cookies.get(COOKIE, ""), max_age=SESSION_LIFE)
            return Session(key=str(payload["k"]), name=payload["n"], proof=str(payload["p"]))
        except (BadData, KeyError, TypeError):
            return Session(key=secrets.token_urlsafe(16), fresh=True)

    def write(self, request: HTTPConnection, response: Response, session: Session) -> None:
        """Set the session cookie. It is marked Secure if the request used HTTPS."""
        payload = {"k": session.key, "n": session.name, "p": session.proof}
        response.set_cookie(
            COOKIE,
            self._signer.dumps(payload),
            max_age=SESSION_LIFE,
            httponly=True,
            samesite="lax",
            secure=request.url.scheme == "https",
        )

    def signed_in(self, name: str, proof: str = "") -> Session:
        """Return a session with a new key, which prevents session fixation."""
        return Session(key=secrets.token_urlsafe(16), name=name, proof=proof)

    def signed_out(self, session: Session) -> Session:
        return replace(session, key=secrets.token_urlsafe(16), name=None)

    def csrf(self, session: Session) -> str:
        """Return the CSRF token for this session's forms."""
        return self._mac("csrf", session.key)

    def check_csrf(self, session: Session, token: str) -> None:
        """Raise a 403 problem unless the CSRF token belongs to the session."""
        if session.fresh or not _equal(token, self.csrf(session)):
            raise Problem(
                "forbidden", "The form has expired or came from another site. Nothing was changed."
            )

    def proof(self, request: HTTPConnection, token: str) -> str | None:
        """Return the session proof for a correct access token, or None for a wrong one."""
        if self._token is None:
            return ""
        self._sign_ins.check(request)
        if _equal(token, self._token):
            return self._mac("token", self._token)
        self._sign_ins.record_failure(request)
        return None

    def trusted(self, session: Session) -> bool:
        """Return whether the visitor may see pages. Changing the access token ends all sessions."""
        return self._token is None or _equal(session.proof, self._mac("token", self._token))

    def check_bearer(self, request: HTTPConnection) -> None:
        """Raise a 401 or 429 problem unless the request carries the access token."""
        if self._token is None:
            return
        self._api_calls.check(request)
        scheme, _, given = request.headers.get("authorization", "").partition(" ")
        if scheme.lower() != "bearer" or not _equal(given.strip(), self._token):
            if given:
                self._api_calls.record_failure(request, given)
            raise Problem(
                "unauthorized",
                "The access token is missing or wrong.",
                headers={"WWW-Authenticate": 'Bearer realm="campus"'},
            )

    def _mac(self, purpose: str, text: str) -> str:
        return hmac.new(self._secret, f"{purpose}:{text}".encode(), hashlib.sha256).hexdigest()


def _equal(given: str, expected: str) -> bool:
    """Compare two strings in constant time."""
    return hmac.compare_digest(given.encode(), expected.encode())


def load_secret(path: Path) -> str:
    """Read the signing key, creating it with mode 0600 if needed. Processes may race to do so."""
    with contextlib.suppress(FileNotFoundError):
        return _read_secret(path)
    temporary = path.with_name(f".{path.name}.{secrets.token_hex(8)}")
    with open(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as file:
        file.write(secrets.token_urlsafe(32))
        file.flush()
        os.fsync(file.fileno())
    try:
        # Unlike rename(), link() fails if another process created the key first.
        with contextlib.suppress(FileExistsError):
            os.link(temporary, path)
    finally:
        temporary.unlink()
    return _read_secret(path)


def _read_secret(path: Path) -> str:
    with open(os.open(path, os.O_RDONLY | os.O_NOFOLLOW)) as file:
        if os.fstat(file.fileno()).st_mode & 0o077:
            raise Refused(
                f"{path} is readable by other users; chmod 600 it, or delete it to sign everyone out"
            )
        secret = file.read().strip()
    if len(secret) < 32:
        raise Refused(f"{path} is damaged; delete it, which signs everyone out")
    return secret
