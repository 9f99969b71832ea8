"""Write-behind writers whose backlog is near its limit."""

LIMIT = 40
FILLER = "filler"


def pressed(cache, save_many, pending=30, call=lambda method: method, **options):
    """Return a writer that knows of a backlog of ``pending`` values. ``call`` runs async methods."""
    filler = cache.behind(len, gate=None)
    for key in range(pending):
        call(filler.set)(f"{FILLER}{key}", FILLER)
    writer = cache.behind(save_many, max_dirty=LIMIT, **{"gate": None, **options})
    call(writer.set)(f"{FILLER}0", FILLER)  # The first write reads the backlog.
    assert writer.stats()["pressure"] == "join"
    return writer


def values_in(batch):
    return [entry.value for entry in batch if entry.value != FILLER]
