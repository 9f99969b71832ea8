"""The check of the shard count survives a server that restarts between its two commands."""

import pytest

from fencepost._core.port import run_sync
from fencepost.errors import ConfigMismatch


@pytest.mark.parametrize("event", ["resent in reverse", "emptied in between"])
def test_missing_count_is_no_mismatch_and_is_checked_again(client, event):
    cache = client.cache("drafts", shards=2)
    check = cache._shard_check(optional=False)
    store, read = check.calls
    if event == "resent in reverse":
        count = run_sync(client.port.run(read))
        stored = run_sync(client.port.run(store))
    else:
        stored = run_sync(client.port.run(store))
        client.command("DEL", *read.keys)
        count = run_sync(client.port.run(read))
    check.verify([stored, count])
    client.command("SET", *read.keys, 4)
    with pytest.raises(ConfigMismatch, match="pass shards=4"):
        run_sync(cache._check_shards())
