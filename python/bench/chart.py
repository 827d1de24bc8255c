"""A grid of small bar charts as SVG."""

from __future__ import annotations

from html import escape

WIDTH, HEIGHT, BAR_HEIGHT = 240, 160, 90

#: A title, and values by label.
Panel = tuple[str, dict[str, float]]


def text(x: float, y: float, content: str) -> str:
    return f'<text x="{x:.0f}" y="{y:.0f}">{escape(content)}</text>'


def svg(columns: list[list[Panel]]) -> str:
    """Each panel has its own scale, which starts at zero."""
    size = f'width="{WIDTH * len(columns)}" height="{HEIGHT * len(columns[0])}"'
    font = 'font-family="sans-serif" font-size="11" text-anchor="middle"'
    parts = [f'<svg xmlns="http://www.w3.org/2000/svg" {size} {font}>', f'<rect {size} fill="white"/>']
    for column, panels in enumerate(columns):
        for row, (title, bars) in enumerate(panels):
            left, base = column * WIDTH, (row + 1) * HEIGHT - 25
            parts.append(text(left + WIDTH / 2, row * HEIGHT + 20, title))
            for index, (label, value) in enumerate(bars.items()):
                x = left + WIDTH * (index + 1) / (len(bars) + 1)
                height = BAR_HEIGHT * value / (max(bars.values()) or 1)
                parts.append(f'<path d="M{x:.0f} {base}v-{height:.0f}" stroke="#4878a8" stroke-width="26"/>')
                parts += [text(x, base - height - 4, f"{value:.3g}"), text(x, base + 14, label)]
    return "\n".join([*parts, "</svg>\n"])
