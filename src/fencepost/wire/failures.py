"""Errors shared by the sync and async transports. Each states whether the request was applied."""

import ssl
from typing import Final

from fencepost.errors import Denied, OutcomeUnknown, Unavailable

_STRICT_CHECKS: Final = range(78, 95)  # OpenSSL's X509_V_ERR codes for a malformed certificate.


def lost(reason: str) -> OutcomeUnknown:
    """Return the error for a request that was sent and will get no reply."""
    return OutcomeUnknown(
        f"the reply was lost ({reason}): the request was applied once or not at all"
    )


def unsent(reason: str) -> Unavailable:
    """Return the error for a request whose connection closed before it was sent."""
    return Unavailable(f"the connection ended before the request was sent: {reason}")


def unreachable(address: str, error: Exception) -> Unavailable:
    """Return the error for a connection that could not be opened."""
    if getattr(error, "verify_code", None) in _STRICT_CHECKS:
        return Denied(
            f"the certificate of {address} is not trusted: {error}. Nothing was sent. "
            "Python checks a certificate's form strictly. To verify it without that "
            "check, add ssl_exclude_verify_flags=VERIFY_X509_STRICT to the URL's query, or clear "
            "that flag in your ssl_context"
        )
    if isinstance(error, ssl.SSLCertVerificationError):
        return Denied(
            f"the certificate of {address} is not trusted: {error}. Nothing was sent. "
            "For a private CA, add ssl_ca_certs=/path/to/ca.pem to the URL's query. If the "
            "certificate names another host, connect to that name, or else add "
            "ssl_check_hostname=false. If the provider has self-signed certificates and no CA file, "
            "as Heroku does, add ssl_cert_reqs=none. With either of these two options, traffic is "
            "still encrypted, but anyone who can intercept it can pose as the server and read the "
            "password"
        )
    if isinstance(error, ssl.SSLError):
        return Unavailable(
            f"the TLS handshake with {address} failed: {error}. Nothing was sent. If the server "
            "needs a client certificate, add ssl_certfile and ssl_keyfile. If the port has no TLS, "
            "use its TLS port, or redis://, which sends the password and all data unencrypted"
        )
    reason = str(error) or "timed out"  # asyncio's TimeoutError has no message.
    return Unavailable(f"no server answers at {address}: {reason}. Nothing was sent")


def handshake_failed(address: str, reason: str) -> Unavailable:
    """Return the error for a connection that opened but did not become usable."""
    return Unavailable(f"the handshake with {address} failed: {reason}. Nothing was sent")


def no_connection(timeout: float, last_error: str) -> Unavailable:
    """Return the error for a call that timed out while waiting for a connection."""
    if last_error:
        duration = f" (tried for {timeout:g} s)"
        return Unavailable(last_error.removesuffix(duration) + duration)
    return Unavailable(f"no connection to the server within {timeout:g} s. Nothing was sent")
