"""Cron expressions and the scheduling protocol."""
