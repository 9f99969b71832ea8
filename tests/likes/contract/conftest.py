from likes.contract.database import databases

__all__ = ["databases"]
