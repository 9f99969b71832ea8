"""Votes and emoji. The site installs this app only for releases that have reactions."""
