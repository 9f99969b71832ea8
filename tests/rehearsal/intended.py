"""The intended differences, by the commit of the older release."""

INTENDED = {}
