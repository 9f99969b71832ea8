"""Like cache protocols, which do all their I/O through a port."""

from fencepost.likes.protocol.state import LikeResult, LikeStatus

__all__ = ["LikeResult", "LikeStatus"]
