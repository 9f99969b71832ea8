"""Credentials that change over time, such as IAM tokens."""

from __future__ import annotations

import asyncio
from typing import Any, Protocol

from fencepost.errors import Refused, Unavailable


class CredentialProvider(Protocol):
    """Supplies credentials for each new connection. redis-py's providers satisfy this protocol."""

    def get_credentials(self) -> tuple[str] | tuple[str, str]:
        """Return ``(password,)`` or ``(username, password)``. Several threads may call this."""


def fetch_credentials(provider: CredentialProvider) -> tuple[str, str]:
    """Return a provider's user name, which may be empty, and password. This can block.

    Raises:
        Unavailable: The provider raised an exception.
        Refused: The provider returned something other than credentials.
    """
    try:
        credentials = _call(provider)
    except Exception as error:
        failure = type(error).__name__
    else:
        if not isinstance(credentials, tuple | list) or len(credentials) not in (1, 2):
            raise Refused("credential_provider must return (password,) or (username, password)")
        username, password = ("", *credentials)[-2:]
        return secret_text("username", username or ""), secret_text("password", password)
    # Raised outside the except block: the provider's exception may contain a token.
    raise Unavailable(f"credential_provider raised {failure}. Nothing was sent")


def _call(provider: Any) -> object:
    try:
        return provider.get_credentials()
    except NotImplementedError:  # A redis-py provider may implement only the async method.
        return asyncio.run(provider.get_credentials_async())


def secret_text(name: str, value: object) -> str:
    """Return the text of a str, bytes or pydantic secret. Errors never show the value."""
    if hasattr(value, "get_secret_value"):
        value = value.get_secret_value()
    if isinstance(value, bytes):
        return value.decode(errors="surrogateescape")
    if not isinstance(value, str):
        raise Refused(f"{name} must be a str, got {type(value).__name__}")
    return value
