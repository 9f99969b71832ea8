"""Split a RESP byte stream into frames without decoding their values."""

import hiredis


def frame_end(data: bytes | bytearray, start: int) -> int:
    """Return the end offset of the frame at ``start``, or -1 if the frame is incomplete."""
    line = data.find(b"\r\n", start)
    if line < 0:
        return -1
    kind, end = data[start : start + 1], line + 2
    if kind in b"+-:_,#(":
        return end
    number = int(data[start + 1 : line])
    if kind in b"$=!":
        end += number + 2 if number >= 0 else 0
        return end if end <= len(data) else -1
    assert kind in b"*~>%|", f"invalid RESP: {bytes(data[start : start + 40])!r}"
    for _ in range(number * (2 if kind in b"%|" else 1)):
        end = frame_end(data, end)
        if end < 0:
            return -1
    return frame_end(data, end) if kind == b"|" else end


def split(data: bytes) -> tuple[list[bytes], bytes]:
    """Return the complete frames in ``data`` and the remaining bytes."""
    frames, start = [], 0
    while start < len(data) and (end := frame_end(data, start)) >= 0:
        frames.append(data[start:end])
        start = end
    return frames, data[start:]


def parse_request(request: bytes) -> tuple[bytes, ...]:
    """Return the command name and arguments of a request frame."""
    reader = hiredis.Reader()
    reader.feed(request)
    return tuple(reader.gets())
