"""In-memory models of SQL stores."""
