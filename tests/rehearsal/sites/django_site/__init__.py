"""A Django site with the cache backend, sessions, likes, tasks and the outbox."""
