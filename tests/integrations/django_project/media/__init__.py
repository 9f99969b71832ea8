"""Models that inherit their count fields."""
