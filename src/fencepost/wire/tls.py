"""Build a TLS context from the ``ssl_*`` options of a URL, with redis-py's meanings."""

from __future__ import annotations

import ssl
from typing import Final

from fencepost.errors import Refused
from fencepost.wire.url import Url

_VERIFY_MODES: Final = {
    "none": ssl.CERT_NONE,
    "optional": ssl.CERT_OPTIONAL,
    "required": ssl.CERT_REQUIRED,
}


def pop_tls_context(url: Url, custom: ssl.SSLContext | None = None) -> ssl.SSLContext | None:
    """Remove the TLS options from ``url`` and return the context to use, if any.

    Args:
        url: The parsed URL.
        custom: The caller's own context. It enables TLS with any TCP scheme.

    Raises:
        Refused: An option is invalid, or could only be honoured by ignoring another.
    """
    implied = url.tls or custom is not None
    enabled = url.pop_bool("ssl", implied)
    has_options = any(name.startswith("ssl_") for name in url.options)
    if implied and not enabled:
        raise Refused("ssl=false contradicts rediss:// or ssl_context")
    if enabled and url.topology == "unix":
        raise Refused("TLS is not supported on a unix:// socket")
    if has_options and not enabled:
        raise Refused("ssl_* options need a rediss:// URL")
    if has_options and custom is not None:
        raise Refused("pass either ssl_context or ssl_* options in the URL, not both")
    if custom is not None or not enabled:
        return custom
    for name in ("ssl_validate_ocsp", "ssl_validate_ocsp_stapled"):
        if url.pop_bool(name, False):
            raise Refused(f"{name} is not supported; use an ssl_context with a revocation list")
    return _build_context(url)


def _build_context(url: Url) -> ssl.SSLContext:
    context = ssl.create_default_context()
    context.check_hostname = url.pop_bool("ssl_check_hostname", True)
    for name in list(url.options):
        try:
            if _apply(context, name, url.options):
                del url.options[name]
            continue
        except OSError as error:
            reason = error.strerror or "invalid value"
        except (KeyError, OverflowError, TypeError, ValueError):
            reason = "invalid value"
        raise Refused(f"{name} in the server URL cannot be used: {reason}")
    url.options.pop("ssl_password", None)
    if "ssl_keyfile" in url.options:
        raise Refused("ssl_keyfile in the server URL needs ssl_certfile")
    return context


def _apply(context: ssl.SSLContext, name: str, options: dict[str, str]) -> bool:
    """Apply one option to ``context`` and return whether it was recognized."""
    value = options.get(name, "")
    match name:
        case "ssl_cert_reqs":
            mode = _VERIFY_MODES[value.lower().removeprefix("ssl.").removeprefix("cert_")]
            context.check_hostname &= mode != ssl.CERT_NONE
            context.verify_mode = mode
        case "ssl_ca_certs":
            context.load_verify_locations(cafile=value)
        case "ssl_ca_path":
            context.load_verify_locations(capath=value)
        case "ssl_ca_data":
            context.load_verify_locations(cadata=value)
        case "ssl_certfile":
            keyfile = options.pop("ssl_keyfile", None)
            context.load_cert_chain(value, keyfile, options.get("ssl_password"))
        case "ssl_ciphers":
            context.set_ciphers(value)
        case "ssl_min_version":
            context.minimum_version = ssl.TLSVersion(int(value))
        case "ssl_include_verify_flags":
            context.verify_flags |= _verify_flags(value)
        case "ssl_exclude_verify_flags":
            context.verify_flags &= ~_verify_flags(value)
        case _:
            return False
    return True


def _verify_flags(names: str) -> ssl.VerifyFlags:
    flags = ssl.VERIFY_DEFAULT
    for name in names.strip("[]").split(","):
        flags |= ssl.VerifyFlags[name.strip()]
    return flags
