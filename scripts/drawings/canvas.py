"""The shapes and the colours of all drawings.

A drawing is 640 units wide, and its smallest text has 18 units, so it is readable on a phone. It
paints its own background, because the theme of a page may differ from the colour scheme that the
browser reports to an image. Leave room for DejaVu Sans, the widest font that a browser may choose.
"""

import math
from html import escape

WIDTH = 640
SMALL, NORMAL = 18, 21
LINE_HEIGHT = 1.25
NODE_RADIUS = 26

# Each tone has a strong colour for text and lines, and a tint for areas. Blue and orange differ for
# colour-blind readers too. No drawing relies on colour alone.
LIGHT = {
    "ink": ("#1f2933", "#ffffff"),
    "grey": ("#5b6673", "#f1f3f6"),
    "blue": ("#0b62a8", "#dcecfa"),
    "orange": ("#a04a00", "#fde8cc"),
}
DARK = {
    "ink": ("#e8ecf1", "#171c24"),
    "grey": ("#a3aebb", "#242b36"),
    "blue": ("#7fbfff", "#173553"),
    "orange": ("#ffb75e", "#47300f"),
}


def style(tones):
    return "\n".join(
        f".{tone}{{color:{strong};fill:{tint}}}" for tone, (strong, tint) in tones.items()
    )


def number(value):
    return f"{round(value, 1) + 0:g}"


def pair(point):
    return f"{number(point[0])},{number(point[1])}"


def toward(start, end, distance):
    """The point at this distance from `start`, in the direction of `end`."""
    share = distance / math.dist(start, end)
    return start[0] + (end[0] - start[0]) * share, start[1] + (end[1] - start[1]) * share


class Canvas:
    """One drawing. A shape is placed by its centre, and a panel by its top left corner."""

    def __init__(self, height, title, description):
        self.height, self.title, self.description = height, title, " ".join(description.split())
        self.elements = []
        self.add("rect", "ink card", x=1, y=1, width=WIDTH - 2, height=height - 2, rx=14)
        self.text(24, 36, title, size=24, bold=True, anchor="start")

    def add(self, tag, classes, content="", **attributes):
        listed = "".join(
            f' {name.replace("_", "-")}="{value if isinstance(value, str) else number(value)}"'
            for name, value in attributes.items()
        )
        end = f">{escape(content)}</{tag}>" if content else "/>"
        self.elements.append(f'<{tag} class="{classes.strip()}"{listed}{end}')

    def text(self, x, y, text, tone="ink", size=NORMAL, bold=False, anchor="middle"):
        """One or more lines, centred vertically on `y`."""
        lines = text.splitlines()
        for index, line in enumerate(lines):
            baseline = y + size * (0.35 + LINE_HEIGHT * (index - (len(lines) - 1) / 2))
            classes = f"{tone} bold" if bold else tone
            self.add("text", classes, line, x=x, y=baseline, font_size=size, text_anchor=anchor)

    def note(self, x, y, text, tone="grey", anchor="middle"):
        self.text(x, y, text, tone, SMALL, anchor=anchor)

    def caption(self, *lines):
        """Lines at the bottom of the drawing."""
        middle = self.height - 20 - len(lines) * SMALL * LINE_HEIGHT / 2
        self.note(WIDTH / 2, middle, "\n".join(lines), "ink")

    def panel(self, x, y, width, height):
        self.add("rect", "grey", x=x, y=y, width=width, height=height, rx=10)

    def box(self, x, y, width, height, text="", tone="blue", size=NORMAL, dashed=False):
        corner = {"x": x - width / 2, "y": y - height / 2}
        classes = f"{tone} outline {'dashed' * dashed}"
        self.add("rect", classes, **corner, width=width, height=height, rx=8)
        self.text(x, y, text, size=size)

    def node(self, at, name, tone="blue", radius=NODE_RADIUS, dashed=False):
        self.add("circle", f"{tone} outline {'dashed' * dashed}", cx=at[0], cy=at[1], r=radius)
        self.text(*at, name, tone, min(24, radius + 3), bold=True)

    def line(self, *points, tone="grey", dashed=False):
        self.add("polyline", f"{tone} line {'dashed' * dashed}", points=" ".join(map(pair, points)))

    def arrow(self, *points, tone="grey", dashed=False):
        tip, base = points[-1], toward(points[-1], points[-2], 12)
        dx, dy = (tip[1] - base[1]) / 2, (base[0] - tip[0]) / 2
        head = [tip, (base[0] + dx, base[1] + dy), (base[0] - dx, base[1] - dy)]
        self.line(*points[:-1], base, tone=tone, dashed=dashed)
        self.add("polygon", f"{tone} solid", points=" ".join(map(pair, head)))

    def link(self, start, end, tone="blue", dashed=False):
        """An arrow between two nodes."""
        gap = NODE_RADIUS + 4
        self.arrow(toward(start, end, gap), toward(end, start, gap), tone=tone, dashed=dashed)

    def svg(self, source):
        elements = "\n".join(self.elements)
        return f"""\
<svg xmlns="http://www.w3.org/2000/svg" role="img" width="{WIDTH}" height="{self.height}" \
viewBox="0 0 {WIDTH} {self.height}">
<!-- Do not edit: scripts/drawings/render generates this file from {source} -->
<title>{escape(self.title)}</title>
<desc>{escape(self.description)}</desc>
<style>
{style(LIGHT)}
@media (prefers-color-scheme:dark){{
{style(DARK)}
}}
text{{font-family:Helvetica,Arial,"Liberation Sans",sans-serif}}
text[class],.solid[class]{{fill:currentColor}}
.bold{{font-weight:bold}}
.card{{stroke:#8a94a0;stroke-opacity:.5}}
.outline{{stroke:currentColor;stroke-width:1.5}}
.line[class]{{fill:none;stroke:currentColor;stroke-width:2.2;stroke-linejoin:round}}
.dashed{{stroke-dasharray:6 5}}
</style>
{elements}
</svg>
"""
