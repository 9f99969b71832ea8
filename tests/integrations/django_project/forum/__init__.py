"""The Django app that the tests use."""
