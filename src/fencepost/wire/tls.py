"""Build a TLS context from a URL's options, and rebuild it when its certificates are renewed."""

import contextlib
import os
import ssl
from dataclasses import replace
from pathlib import Path
from time import monotonic
from typing import Final

from fencepost.errors import Refused
from fencepost.wire.notices import warn_once
from fencepost.wire.url import Url

_Versions = dict[str, tuple[int, ...]]
_CA_OPTIONS: Final = ("ssl_ca_certs", "ssl_ca_path")
_FILE_OPTIONS: Final = (*_CA_OPTIONS, "ssl_certfile", "ssl_keyfile")
_RETRY_AFTER: Final = 60.0  # The cause may be outside the files, such as a lack of descriptors.
_VERIFY_MODES: Final = {
    "none": ssl.CERT_NONE,
    "optional": ssl.CERT_OPTIONAL,
    "required": ssl.CERT_REQUIRED,
}


class CertificateFiles:
    """Follows the files that a URL names. Create it before they are first read.

    It needs no lock. Threads that notice a change together each build a usable context.
    """

    def __init__(self, url: Url) -> None:
        self._paths = {  # A daemon may change its working directory.
            name: str(Path(path).absolute())
            for name in _FILE_OPTIONS
            if (path := url.options.get(name))
        }
        self._url = replace(url, options=url.options | self._paths)
        self._loaded: tuple[_Versions, ssl.SSLContext | None] = (self._versions(), None)
        self._failed: tuple[_Versions, float] = ({}, 0.0)

    def context(self, first: ssl.SSLContext) -> ssl.SSLContext:
        """Return the latest usable context, which is ``first`` until a file changes.

        Raises:
            OSError: The trusted CAs have changed, and the files cannot be loaded.
        """
        loaded_versions, renewed = self._loaded
        previous = renewed or first
        versions = self._versions()
        # A missing file is no change, because an application may delete a temporary one.
        changed = {name for name in versions if versions[name] != loaded_versions.get(name)}
        failed_versions, retry_at = self._failed
        # A build parses all system CAs.
        if not changed or (versions == failed_versions and monotonic() < retry_at):
            return previous
        try:
            context = _build_context(replace(self._url, options=dict(self._url.options)))
        except Refused as error:  # A certificate and its key are not replaced in one step.
            if changed.intersection(_CA_OPTIONS):  # The previous context may trust a removed CA.
                raise OSError(f"the trusted CAs have changed, and {error}") from error
            self._failed = (versions, monotonic() + _RETRY_AFTER)
            warn_once(f"a TLS file has changed, but the previous one stays in use: {error}")
            return previous
        self._loaded = (versions, context)
        return context

    def _versions(self) -> _Versions:
        versions: _Versions = {}
        for name, path in self._paths.items():
            with contextlib.suppress(OSError, ValueError):  # Loading the file reports this.
                stat = os.stat(path)
                versions[name] = (stat.st_ino, stat.st_size, stat.st_mtime_ns, stat.st_ctime_ns)
        return versions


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
    # As in redis-py, excluding a flag overrides including it.
    for name in sorted(url.options, key=lambda name: name == "ssl_exclude_verify_flags"):
        try:
            if _apply(context, name, url.options):
                del url.options[name]
            continue
        except OSError as error:
            reason = error.strerror or "invalid value"
        except KeyError, OverflowError, TypeError, ValueError:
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
