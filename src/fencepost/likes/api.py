"""The import path of both like APIs in earlier releases."""

from fencepost.likes.aio import AsyncLikes
from fencepost.likes.sync import Likes

__all__ = ["AsyncLikes", "Likes"]
