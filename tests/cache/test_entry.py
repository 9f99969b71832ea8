"""An ``Entry`` from the cache behaves like one built with its constructor."""

import pickle
from dataclasses import FrozenInstanceError, replace

import pytest

from fencepost.cache import Loaded


def test_returned_entry_is_a_complete_frozen_dataclass(server_url, open_client):
    entry = open_client(server_url).cache("products").set(7, Loaded("v", revision=3, tags=["t"]))
    assert (entry.key, entry.value, entry.revision, entry.tags) == ("7", "v", 3, ("t",))
    assert vars(entry) == vars(replace(entry))
    assert {entry} == {pickle.loads(pickle.dumps(entry))}
    with pytest.raises(FrozenInstanceError):
        entry.value = "other"
