"""Ports, scripts, keys and codecs that all features share. This package does no network I/O."""
