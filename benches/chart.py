"""An SVG chart of fencepost's throughput relative to the fastest alternative in each row."""

import math
from collections.abc import Sequence
from html import escape

from benches.rounds import Row
from benches.tables import number

_WIDTH, _LEFT, _RIGHT, _TOP, _ROW_HEIGHT = 1000, 320, 800, 62, 22
_FASTER, _SLOWER = "#3b82c4", "#e08a2e"


def render(rows: Sequence[Row]) -> str:
    """Draw one bar per row on a logarithmic axis, with a line between the quartiles."""
    bars = []
    for row in rows:
        peer, ratios = min(row["ratios"].items(), key=lambda item: item[1]["rate"][1])
        bars.append((row["work"], peer, ratios["rate"]))
    powers = [math.log2(ratio) for _, _, quartiles in bars for ratio in quartiles]
    first, last = math.floor(min([-1, *powers])), math.ceil(max([1, *powers]))
    bottom = _TOP + _ROW_HEIGHT * len(bars)

    def x(ratio: float) -> int:
        return round(_LEFT + (_RIGHT - _LEFT) * (math.log2(ratio) - first) / (last - first))

    title = "Throughput of fencepost relative to the fastest alternative measured (log scale)"
    shapes = [_text(_WIDTH // 2, 20, title, "middle")]
    for tick in (2.0**power for power in range(first, last + 1)):
        shapes.append(_line(f"M{x(tick)} {_TOP - 8}V{bottom}", "#555" if tick == 1 else "#ddd"))
        shapes.append(_text(x(tick), _TOP - 18, f"{number(tick)}x", "middle"))
    for index, (work, peer, (lower, median, upper)) in enumerate(bars):
        y = _TOP + _ROW_HEIGHT * index + _ROW_HEIGHT // 2
        shapes += [
            _text(_LEFT - 12, y, work, "end"),
            _line(f"M{x(1)} {y}H{x(median)}", _FASTER if median >= 1 else _SLOWER, 14),
            _line(f"M{x(lower)} {y}H{x(upper)}", "#222"),
            _text(_RIGHT + 12, y, f"{number(median)}x {peer}", "start"),
        ]
    opening = (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {_WIDTH} {bottom + 12}" '
        'font-family="sans-serif" font-size="13"><rect width="100%" height="100%" fill="#fff"/>'
    )
    return "\n".join([opening, *shapes, "</svg>\n"])


def _text(x: int, y: int, text: str, anchor: str) -> str:
    return f'<text x="{x}" y="{y + 4}" text-anchor="{anchor}">{escape(text)}</text>'


def _line(path: str, color: str, width: int = 1) -> str:
    return f'<path d="{path}" stroke="{color}" stroke-width="{width}"/>'
