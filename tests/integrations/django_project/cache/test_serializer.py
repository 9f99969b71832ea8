"""Only values that this project signed for a key are unpickled."""

import pickle
import sys
import zlib
from types import SimpleNamespace
from unittest import mock

import pytest

from fencepost.integrations.django.cache import serializer
from fencepost.likes import Page

DAMAGE = {
    "unsigned": lambda own, other: pickle.dumps("value"),
    "edited": lambda own, other: own.replace(b"value", b"VALUE"),
    "truncated": lambda own, other: own[:20],
    "empty": lambda own, other: b"",
    "from another key": lambda own, other: other,
}


@pytest.mark.parametrize("damage", DAMAGE)
def test_damaged_value_is_a_miss_and_can_be_replaced(cache, client, damage):
    cache.set_many({"k": "value", "other": "value"})
    assert len(cache.get_many(["k", "other"])) == 2  # The process remembers the valid bytes.
    keys = [f"{client.namespace}:django::1:{key}" for key in ("k", "other")]
    damaged = DAMAGE[damage](*(client.command("GET", key) for key in keys))
    with mock.patch("pickle.loads", wraps=pickle.loads) as loads:
        client.command("SET", keys[0], damaged)
        assert (cache.get("k"), cache.get_many(["k"]), "k" in cache) == (None, {}, False)
        with pytest.raises(ValueError):
            cache.incr("k")
        assert cache.add("k", "added")
        client.command("SET", keys[0], damaged)
        assert cache.get_or_set("k", lambda: "loaded") == "loaded"
        assert loads.call_count == 0
        assert cache.get("k") == "loaded"
        assert loads.call_count == 1


def test_signature_is_verified_again_only_for_other_bytes(cache):
    for value in ("first", "second"):
        cache.set("k", [value])
        with mock.patch.object(serializer, "_sign", wraps=serializer._sign) as sign:
            cache.get("k").append("of one caller")
            assert (cache.get("k"), cache.get_many(["k"])) == ([value], {"k": [value]})
            assert "k" in cache
        assert sign.call_count == 1


def test_memory_of_verified_bytes_is_bounded(monkeypatch):
    monkeypatch.setattr(serializer, "_MAX_VERIFIED_BYTES", 10_000)
    monkeypatch.setattr(serializer, "_verified", verified := serializer._Verified())
    for number in range(100):
        value = "x" * 50 * number
        assert serializer.loads(f"k{number}", serializer.dumps(f"k{number}", value)) == value
        assert 0 < sum(map(len, verified.values())) <= 10_000


def test_secret_key_rotation(cache, configure):
    cache.set("old", "a")
    configure(SECRET_KEY="second", SECRET_KEY_FALLBACKS=["first"])
    cache.set("new", "b")
    assert cache.get_many(["old", "new"]) == {"old": "a", "new": "b"}
    configure(SECRET_KEY_FALLBACKS=[])
    assert cache.get_many(["old", "new"]) == {"new": "b"}


def test_add_respects_a_value_that_was_signed_with_a_newer_key(cache, configure):
    configure(SECRET_KEY="second", SECRET_KEY_FALLBACKS=["first"])
    assert cache.add("mutex", "new process")
    configure(SECRET_KEY="first", SECRET_KEY_FALLBACKS=[])
    assert (cache.add("mutex", "old process"), cache.get("mutex")) == (False, None)


@pytest.mark.parametrize("compressor", [None, zlib])
@pytest.mark.parametrize(
    ("module", "is_found"), [("fencepost.likes.lists", True), ("shop.likes.lists", False)]
)
def test_result_of_fencepost_is_read_after_its_private_module_has_moved(
    monkeypatch, compressor, module, is_found
):
    page = Page([7] * 300, "next")
    with monkeypatch.context() as earlier:
        earlier.setattr(Page, "__module__", module)
        for name in (module.partition(".")[0], module):
            earlier.setitem(sys.modules, name, sys.modules.get(name, SimpleNamespace(Page=Page)))
        stored = serializer.dumps("k", page, compressor)
    assert serializer.loads("k", stored, "miss") == (page if is_found else "miss")
