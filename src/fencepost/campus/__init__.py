"""campus: an activity board with likes, seat reservations and reminders, built on fencepost.

``fencepost serve`` runs it. Applications do not import this package.
"""
