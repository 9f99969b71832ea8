"""The blocking transport to one server."""
