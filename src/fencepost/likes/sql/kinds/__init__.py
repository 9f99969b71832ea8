"""What a like store needs for a table with a kind column."""
