"""Locks on a majority of independent servers (Redlock), with quarantine after a restart."""
