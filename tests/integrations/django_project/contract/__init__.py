"""The application on which Django runs the contract in ``tests/likes/contract``."""
