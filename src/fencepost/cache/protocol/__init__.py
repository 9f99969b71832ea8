"""Cache protocols, which do all their I/O through a port."""
