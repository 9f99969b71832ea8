"""Like cache protocols, which do all their I/O through a port.

``layout`` describes the keys. ``state`` changes a like, after ``load`` has cached the user's state.
``flush`` saves changes, ``durable`` lets a caller wait for that, and ``committer`` shares a commit
between processes. ``pages`` reads through ``cached`` and ``misses``, and ``load_buckets`` caches an
item's likers. ``upgrade`` shares a journal with earlier releases.
"""

from fencepost.likes.protocol.state import LikeResult, LikeStatus

__all__ = ["LikeResult", "LikeStatus"]
