"""The life of a tombstone. See rules R14 and R15 in docs/design/protocol.md."""

from canvas import SMALL, Canvas

# The left and right edges of the three phases.
EDGES = [(36, 184), (192, 364), (372, 604)]
PHASES = [
    ("1. Written", "by a delete or\nanother write"),
    ("2. Confirmed", "on disk, by\nall primaries"),
    ("3. Purged", "at least five\nminutes later"),
]
# The name of each row, what it prevents, and its bars: first phase, last phase, label, optional.
ROWS = [
    (
        "Record with the tombstone",
        "an old copy brings the value back",
        [(0, 1, "names the removed dots", False)],
    ),
    (
        "Row in the tombstone index",
        "garbage collection misses the tombstone",
        [(0, 1, "lists the key for the next pass", False)],
    ),
    (
        "Residual tombstone",
        "a late copy of an unseen value comes back",
        [(2, 2, "keeps unseen dots", True)],
    ),
]
# A plain overwrite has none of these phases.
SELF_CONTAINED = "Self-contained record, after a plain overwrite"


def draw():
    c = Canvas(
        772,
        "The life of a tombstone, and its rows",
        """A tombstone is written, confirmed by all primaries, and purged at least five minutes
        later. Until then, the record has it, and a row in the tombstone index leads garbage
        collection to it. A residual tombstone rejects late copies that the replica never saw. The
        dot clock rejects the others. After a plain overwrite, the tombstone instead stays in a
        self-contained record, without an index row or a purge.""",
    )
    for (left, right), (name, detail) in zip(EDGES, PHASES, strict=True):
        tip = right + 6 if right != EDGES[-1][1] else right
        points = f"{left},68 {tip - 16},68 {tip},112 {tip - 16},156 {left},156"
        c.add("polygon", "blue outline", points=points)
        c.text((left + tip) / 2 - 5, 90, name, "blue", 19, bold=True)
        c.note((left + tip) / 2 - 5, 127, detail, "ink")
    for index, (name, failure, bars) in enumerate(ROWS):
        top = 170 + 126 * index
        c.panel(24, top, 592, 116)
        c.text(36, top + 22, name, size=20, bold=True, anchor="start")
        c.note(36, top + 96, f"Without it, {failure}.", "orange", "start")
        for left, right in EDGES:
            c.add("rect", "ink", x=left, y=top + 54, width=right - left, height=10, rx=5)
        for first, last, label, is_optional in bars:
            left, right = EDGES[first][0], EDGES[last][1]
            c.box((left + right) / 2, top + 59, right - left, 34, label, "blue", SMALL, is_optional)
    top = 170 + 126 * len(ROWS)
    c.panel(24, top, 592, 116)
    c.text(36, top + 22, SELF_CONTAINED, size=20, bold=True, anchor="start")
    c.box(320, top + 59, 568, 34, "keeps the tombstone beside the new value", "blue", SMALL)
    c.note(36, top + 96, "It skips these phases: no index row, and no purge.", "ink", "start")
    c.caption(
        "The dashed row exists only for some keys. After a purge,",
        "the dot clock rejects late copies of the values that",
        "the replica has seen.",
    )
    return c
