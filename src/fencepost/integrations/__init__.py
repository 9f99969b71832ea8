"""Optional adapters for frameworks and monitoring systems. Each has its own extra."""
