"""Read-only checks of a deployment, for ``fencepost doctor``."""
