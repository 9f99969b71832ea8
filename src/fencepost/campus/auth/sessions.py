"""Signed sessions and their secret, CSRF tokens and the access token."""

import contextlib
import hashlib
import hmac
import ipaddress
import os
import secrets
from collections import OrderedDict
from dataclasses import astuple, dataclass, field
from pathlib import Path
from time import monotonic
from typing import Final

from itsdangerous import BadData, URLSafeTimedSerializer
from starlette.requests import HTTPConnection, cookie_parser
from starlette.responses import Response

from fencepost.campus.logs import log
from fencepost.campus.problems import Problem, retry_later
from fencepost.campus.settings import Settings
from fencepost.campus.web.paths import root
from fencepost.errors import Refused

COOKIE = "campus"
NAME_SESSION_TTL = 30 * 86_400
OIDC_SESSION_TTL = 12 * 3600  # Also how long access outlasts an account's removal at the provider.
_UNGUESSABLE = 32  # The length from which a token needs no limit on attempts.

MAX_FAILURES: Final = 10
WINDOW: Final = 60.0
MAX_ADDRESSES: Final = 10_000


@dataclass(frozen=True)
class Identity:
    """Claims from the provider. ``email`` is empty unless the provider has verified it."""

    subject: str
    display_name: str
    email: str


@dataclass(frozen=True)
class Session:
    """A visitor's session.

    Args:
        key: A random value that changes at each sign-in. The CSRF token is derived from it.
        name: The user id, or None before sign-in.
        proof: A MAC which shows that the visitor gave the access token, or an empty string.
        fresh: Whether the browser has yet to receive the cookie.
        identity: The visitor's OpenID Connect identity, if any.
    """

    key: str
    name: str | None = None
    proof: str = ""
    fresh: bool = False
    identity: Identity | None = None


class Sessions:
    """Stores sessions in a signed cookie, so that every campus process can read them.

    Args:
        secret: The signing key.
        settings: Select the sign-in mode, the access token and the administrators.
    """

    def __init__(self, secret: str, settings: Settings) -> None:
        self._secret = secret.encode()
        self._token = settings.token and settings.token.strip()
        self._admins = {
            name if name.startswith("sub:") else name.lower() for name in settings.admins
        }
        self._uses_oidc = settings.oidc_issuer is not None
        self._admits_guests = settings.public
        self._ttl = OIDC_SESSION_TTL if self._uses_oidc else NAME_SESSION_TTL
        self._sign_ins = Throttle("sign-in")
        self._api_calls = Throttle("API authentication")
        # The salt makes cookies from another sign-in mode, provider or client invalid.
        salt = "campus.session"
        if self._uses_oidc:
            salt += f" {settings.oidc_issuer} {settings.oidc_client_id}"
        self._signer = URLSafeTimedSerializer(secret, salt=salt)

    def read(self, request: HTTPConnection) -> Session:
        """Return the request's session, or a fresh one if the cookie is missing or invalid."""
        # Browsers send the cookie with the longest path first, and the parser keeps the last one.
        pairs = ";".join(request.headers.getlist("cookie")).split(";")
        cookies = cookie_parser(";".join(reversed(pairs)))
        try:
            payload = self._signer.loads(cookies.get(COOKIE, ""), max_age=self._ttl)
            identity = Identity(*payload["i"]) if payload.get("i") else None
            return Session(str(payload["k"]), payload["n"], str(payload["p"]), identity=identity)
        except BadData, KeyError, TypeError:
            return Session(key=secrets.token_urlsafe(16), fresh=True)

    def write(self, request: HTTPConnection, response: Response, session: Session) -> None:
        """Set the session cookie. It is marked Secure if the request used HTTPS."""
        identity = astuple(session.identity) if session.identity else None
        payload = {"k": session.key, "n": session.name, "p": session.proof, "i": identity}
        set_cookie(request, response, COOKIE, self._signer.dumps(payload), self._ttl)

    def signed_in(self, name: str, proof: str = "", identity: Identity | None = None) -> Session:
        """Return a session with a new key, which prevents session fixation."""
        return Session(key=secrets.token_urlsafe(16), name=name, proof=proof, identity=identity)

    def signed_out(self, session: Session) -> Session:
        """Return a session without a name. On a public board it also loses the token's proof."""
        proof = "" if self._admits_guests else session.proof
        return Session(key=secrets.token_urlsafe(16), proof=proof)

    def csrf(self, session: Session) -> str:
        """Return the CSRF token for this session's forms."""
        return self._mac("csrf", session.key)

    def pseudonym(self, user: str) -> str:
        """Return a short code for a user. Without the secret, nobody can test a guess of the id."""
        return self._mac("pseudonym", user)[:6].upper()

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
        if self._is_token(request, token, self._sign_ins):
            return self._mac("token", self._token)
        self._sign_ins.record_failure(request)
        return None

    def trusted(self, session: Session) -> bool:
        """Return whether the visitor may use pages. Changing the access token ends all sessions."""
        if self._uses_oidc:
            return session.identity is not None
        if self._admits_guests and session.name is None:
            return False  # Signing out kept the proof if the board was not yet public.
        return self._token is None or _equal(session.proof, self._mac("token", self._token))

    def is_admin(self, session: Session) -> bool:
        """Return whether the visitor is an administrator, as everyone is in name-only mode."""
        if not self._uses_oidc:
            return self.trusted(session)
        identity = session.identity
        if identity is None:
            return False
        by_email = identity.email in self._admins and not identity.email.startswith("sub:")
        return by_email or f"sub:{identity.subject}" in self._admins

    def log_admin_mismatch(self, session: Session, claimed_email: str) -> None:
        """Log why no ``--admin`` entry matches a sign-in, without naming an ordinary member."""
        if not self._admins or session.identity is None or self.is_admin(session):
            return
        if claimed_email.lower() in self._admins:
            reason = "the provider did not send email_verified=true"
            log.warning(
                "--admin %r did not match, because %s. Somebody else may have claimed the address."
                " If the provider lists the subject %r for that administrator, use --admin %r",
                claimed_email.lower(),
                reason if claimed_email.isascii() else "the address is not ASCII",
                session.identity.subject,
                f"sub:{session.identity.subject}",
            )
        elif not claimed_email and not all(name.startswith("sub:") for name in self._admins):
            log.info("the provider sent no email address, so only --admin sub:SUBJECT can match")

    def check_bearer(self, request: HTTPConnection) -> None:
        """Raise a 401 or 429 problem unless a token is configured and the request carries it."""
        scheme, _, given = request.headers.get("authorization", "").partition(" ")
        if self._is_token(request, given, self._api_calls) and scheme.lower() == "bearer":
            return
        if given:
            self._api_calls.record_failure(request, given)
        raise Problem(
            "unauthorized",
            "The access token is missing or wrong.",
            headers={"WWW-Authenticate": 'Bearer realm="campus"'},
        )

    def _is_token(self, request: HTTPConnection, given: str, throttle: Throttle) -> bool:
        """Compare with the access token. Other people's failures never lock out a long one."""
        is_right = bool(self._token and _equal(given.strip(), self._token))
        if not is_right or len(given.strip()) < _UNGUESSABLE:
            throttle.check(request)
        return is_right

    def _mac(self, purpose: str, text: str) -> str:
        return hmac.new(self._secret, f"{purpose}:{text}".encode(), hashlib.sha256).hexdigest()


def set_cookie(
    request: HTTPConnection, response: Response, name: str, value: str, ttl: int, path: str = ""
) -> None:
    """Set a cookie for a path of campus, which scripts cannot read. A ``ttl`` of 0 deletes it."""
    response.set_cookie(
        name,
        value,
        max_age=ttl,
        path=root(request) + path or "/",
        httponly=True,
        samesite="lax",
        secure=request.url.scheme == "https",
    )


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
                f"{path} is readable by other users, who could forge sessions with it. If nobody"
                " else can have read it, chmod 600 it. Otherwise delete it, which signs everyone out"
            )
        secret = file.read().strip()
    if len(secret) < 32:
        raise Refused(f"{path} is damaged; delete it, which signs everyone out")
    return secret


# -- The limit on failed attempts per client address.


@dataclass
class _Window:
    ends: float
    guesses: set[object] = field(default_factory=set)


class Throttle:
    """Allows each address ``MAX_FAILURES`` per ``WINDOW`` seconds in this process.

    Args:
        action: Describes an attempt in the log, such as ``"sign-in"``.
    """

    def __init__(self, action: str) -> None:
        self._action = action
        self._windows: OrderedDict[str, _Window] = OrderedDict()  # The oldest comes first.

    def check(self, request: HTTPConnection) -> None:
        """Raise a 429 problem if the client must wait."""
        while self._windows and next(iter(self._windows.values())).ends <= monotonic():
            self._windows.popitem(last=False)
        window = self._windows.get(_client(request)) if self._windows else None
        if window is not None and len(window.guesses) >= MAX_FAILURES:
            detail = "Too many attempts from this address have failed."
            raise retry_later("too-many-attempts", detail, window.ends - monotonic())

    def record_failure(self, request: HTTPConnection, guess: str | None = None) -> None:
        """Log and count a failed attempt.

        Repeats of one ``guess`` count once, so a program that retries an outdated token does not
        lock out other clients at its address.
        """
        client = _client(request)
        log.warning("failed %s from %s", self._action, client)
        window = self._windows.setdefault(client, _Window(monotonic() + WINDOW))
        window.guesses.add(object() if guess is None else hash(guess))
        if len(self._windows) > MAX_ADDRESSES:
            self._windows.popitem(last=False)


def _client(request: HTTPConnection) -> str:
    """Return the client's address. One IPv6 client usually controls a whole /64 network."""
    try:
        address = ipaddress.ip_address(request.client.host if request.client else "")
    except ValueError:
        return "an unknown address"
    if isinstance(address, ipaddress.IPv4Address):
        return str(address)
    return str(address.ipv4_mapped or ipaddress.IPv6Network((int(address), 64), strict=False))
