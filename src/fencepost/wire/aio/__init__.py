"""The asyncio transport to one server."""
