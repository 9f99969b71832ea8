"""Hosts on a private network that can drop packets silently.

A test that uses the ``network`` fixture runs in a process of its own, on the host ``network.app``::

    def test_cut(network):
        server = servers.valkey(network.host("cache"))
        with Client.from_url(server.url) as client:
            network.cut(network.app, server.host)
            ...
            network.repair()

The network has no route to anything else. Its hosts, files and processes end with the test.
"""
