"""In-process cache logic that the sync and async APIs share."""
