"""URLs and IP addresses as arguments, and the names that they must not change."""

import ipaddress

import pydantic
import pytest

from fencepost import Refused
from fencepost._core.serialization import call_keys
from fencepost._core.serialization.call_keys import encode_argument
from fencepost.cache.functions import identity
from fencepost.lock import base

HOST = ipaddress.ip_address("10.0.0.1")
LINK = pydantic.HttpUrl("https://example.org/a")


class Link(pydantic.BaseModel, frozen=True):
    url: pydantic.HttpUrl
    host: str = "web1"


class MaskedUrl(pydantic.AnyUrl):
    def __str__(self):
        return "hidden"


@pytest.fixture
def cache(client):
    return client.cache("app", beta=0)


def test_each_address_has_its_own_entry(cache):
    values = [
        *(HOST, str(HOST), int(HOST), ipaddress.ip_network(HOST), ipaddress.ip_interface(HOST)),
        *map(ipaddress.ip_address, ("10.0.0.2", "fe80::1", "fe80::1%eth0")),
        *(LINK, str(LINK), Link(url=LINK), Link(url=f"{LINK}b")),
        *(pydantic.PostgresDsn(f"postgres://a:1,u:{word}@b:2/db") for word in "xy"),
        *(MaskedUrl(f"redis://{host}") for host in "ab"),
        *(pydantic.NameEmail(name, "a@example.org") for name in "AB"),
    ]
    numbers = iter(range(len(values)))
    number = cache.cached()(lambda value: next(numbers))
    assert [number(value) for value in values * 2] == [*range(len(values))] * 2


def test_stored_form_of_addresses():
    assert encode_argument(HOST) == "!ipaddress.IPv4Address.10.0.0.1"
    assert encode_argument(LINK) == "!url.b5b10dd0429e69ac7cfaf0a20b6901c1"


@pytest.mark.parametrize(
    "url", ["postgres://u:hunter2@a/db", "postgres://a,u:hunter2@b/db", "postgres://a?p=hunter2"]
)
def test_key_does_not_show_a_password(url):
    assert "hunter2" in encode_argument(url)
    assert "hunter2" not in encode_argument(pydantic.PostgresDsn(url))


def test_refusal_of_a_secret_advises_a_hash():
    with pytest.raises(Refused, match=r"result, pass a key function .* hash of get_secret_value"):
        encode_argument(pydantic.SecretStr("hunter2"))


@pytest.mark.parametrize("module", ["httpx", "starlette.datastructures"])
def test_refusal_of_another_url_advises_its_text_which_has_every_part(module):
    url_class = pytest.importorskip(module).URL
    text = "https://user:hunter2@example.org/a?b=1#c"
    with pytest.raises(Refused, match=r"no password or token, call with str\(url\)"):
        encode_argument(url_class(text))
    assert str(url_class(text)) == text


@pytest.mark.parametrize(
    ("annotation", "called", "given"),
    [
        (pydantic.HttpUrl, LINK, LINK),
        (pydantic.AnyUrl, LINK, pydantic.AnyUrl(str(LINK))),
        (pydantic.HttpUrl | None, LINK, str(LINK)),
        (pydantic.IPvAnyAddress, HOST, str(HOST)),
        (ipaddress.IPv4Address, HOST, str(HOST)),
        (str, str(HOST), HOST),
    ],
)
def test_invalidation_reaches_an_address_that_prints_alike(open_client, annotation, called, given):
    def probe(target: annotation) -> int:
        return 1

    reader, writer = (open_client().cache("app") for _ in range(2))
    read = reader.cached()(probe)
    invalidate = writer.cached()(probe).invalidate
    read(called)
    invalidate("another")
    assert reader.peek(read.key(called)) is not None
    invalidate(given)
    assert reader.peek(read.key(called)) is None


@pytest.mark.parametrize("protected", [True, False])
def test_lock_names_and_origins_ignore_addresses(monkeypatch, protected):
    """Processes of a release that refuses these values must agree on both."""
    if not protected:
        monkeypatch.setattr(call_keys, "_encode_without_addresses", encode_argument)

    def origin(settings):
        return identity.FunctionIdentity(lambda: settings.url).origin

    template = base.name_template("host:{target}", lambda target: None)
    for target in (HOST, LINK, (1, {"a": Link(url=LINK)})):
        assert (template((target,), {}) == "host:{target}") is protected
    assert (origin(Link(url=LINK)) == origin(Link(url=LINK, host="web2"))) is protected


def test_model_with_a_url_that_a_template_omits_is_no_key_argument(open_client, caplog):
    class Settings(pydantic.BaseModel):
        api: pydantic.HttpUrl

    profile = open_client().cache("c").cached("profile:{id}")(lambda settings, id: id)
    assert profile.key(Settings(api=LINK), 42) == "profile:42"
    assert "matched positional arguments" not in caplog.text
