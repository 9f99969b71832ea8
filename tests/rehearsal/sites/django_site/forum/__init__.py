"""Votes and emoji. The site installs this app only for the scenarios that need it."""
