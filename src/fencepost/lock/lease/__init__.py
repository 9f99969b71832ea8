"""The state, renewal and loss of a lease."""
