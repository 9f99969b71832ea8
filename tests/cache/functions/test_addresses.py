"""URLs and IP addresses as arguments."""

import ipaddress

import pydantic
import pytest

from fencepost import Refused
from fencepost._serialization.call_keys import printer

encode_argument = printer(":")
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


def test_each_address_has_its_own_result(cache):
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
    assert encode_argument(HOST) == "10.0.0.1"
    assert (
        encode_argument(LINK)
        == encode_argument(str(LINK))
        == "!url.b5b10dd0429e69ac7cfaf0a20b6901c1"
    )


@pytest.mark.parametrize(
    "url", ["postgres://u:hunter2@a/db", "postgres://a,u:hunter2@b/db", "postgres://a?p=hunter2"]
)
def test_key_does_not_show_a_password(url):
    assert "hunter2" not in encode_argument(url)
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
    ("called", "given"),
    [(LINK, str(LINK)), (str(LINK), LINK), (HOST, str(HOST)), (str(HOST), HOST)],
)
def test_invalidation_reaches_an_address_that_prints_alike(open_client, called, given):
    def probe(target) -> int:
        return 1

    reader, writer = (open_client().cache("app") for _ in range(2))
    read = reader.cached()(probe)
    invalidate = writer.cached()(probe).invalidate
    read(called)
    invalidate("another")
    assert reader.peek(read.key(called)) is not None
    invalidate(given)
    assert reader.peek(read.key(called)) is None
