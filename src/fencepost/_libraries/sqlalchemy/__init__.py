"""``events`` reports SQLAlchemy's transactions and statements, and ``undocumented`` reads its private state."""
