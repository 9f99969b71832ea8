"""The APIs for votes, ratings and emoji. They use the engine of the like cache."""
