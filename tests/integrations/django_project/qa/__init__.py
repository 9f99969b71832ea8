"""An application with votes, stars and emoji."""
