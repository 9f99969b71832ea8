"""``make test-windows`` runs tests on Windows Python under Wine, with servers that run on Linux.

``wine`` installs that Python, and ``__main__`` starts the servers and pytest. ``plugin`` connects the
fixtures to those servers. ``selection.txt`` lists the tests. Those in this folder run only on Windows,
except ``test_programs.py``.
"""
