"""Walk over long lists and over chains of exceptions."""

from collections.abc import Iterable, Iterator


def batches[T](values: Iterable[T], size: int = 500) -> Iterator[list[T]]:
    """Split values into lists that fit in one query or pipeline."""
    listed = list(values)
    return (listed[start : start + size] for start in range(0, len(listed), size))


def causes(error: BaseException) -> list[BaseException]:
    """Return an error followed by its explicit causes, each of them once."""
    chain = [error]
    while (cause := chain[-1].__cause__) is not None and id(cause) not in map(id, chain):
        chain.append(cause)
    return chain


def grouped[K, T](pairs: Iterable[tuple[K, T]]) -> dict[K, list[T]]:
    """Collect the values of (key, value) pairs by key. Keys and values keep their order."""
    groups: dict[K, list[T]] = {}
    for key, value in pairs:
        groups.setdefault(key, []).append(value)
    return groups
