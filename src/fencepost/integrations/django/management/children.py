"""Chooses the program of ``fencepost_worker --processes``. The test helpers replace it."""


def program() -> str:
    """Return the module that each child runs."""
    return "fencepost.integrations.django.worker_child"
