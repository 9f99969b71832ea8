"""The APIs for votes, ratings and emoji. They use the engine of the like cache.

``sync`` and ``aio`` have the classes, and ``results`` converts what the engine returns.
"""
