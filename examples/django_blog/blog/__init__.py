"""The example project and its only app."""
