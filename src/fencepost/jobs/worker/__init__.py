"""Workers that claim and run jobs."""
