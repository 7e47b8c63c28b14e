"""A Merkle exchange. See crates/merkle and docs/design/protocol.md#anti-entropy."""

from canvas import SMALL, Canvas

KEYS = ["ada", "bob", "eve", "kim"]
LEAVES = {"A": [3, 5, 2, 4], "B": [3, 5, 2, 9]}
LEAF_PITCH, ROOT_Y, LEVEL_PITCH = 52, 140, 90


def subtree(c, replica, left, keys, y, is_compared):
    """Draws the tree over a slice of the keys, and returns the top of its root."""
    differs = LEAVES["A"][keys] != LEAVES["B"][keys]
    x, middle = left + LEAF_PITCH * (keys.start + keys.stop) / 2, (keys.start + keys.stop) // 2
    if keys.stop - keys.start == 1:
        c.note(x, y + 38, KEYS[keys.start], "orange" if differs else "grey")
    else:
        for half in slice(keys.start, middle), slice(middle, keys.stop):
            top = subtree(c, replica, left, half, y + LEVEL_PITCH, differs)
            c.line((x, y + 20), top, dashed=not differs)
    tone = "orange" if differs else "blue" if is_compared else "grey"
    c.box(x, y, 44, 40, str(sum(LEAVES[replica][keys])), tone, dashed=not is_compared)
    return x, y - 20


def draw():
    c = Canvas(
        580,
        "A Merkle exchange finds what differs",
        """Each inner node of a Merkle tree is the sum of its leaves. The roots of the replicas A
        and B differ, so A compares the sums of the parts, skips the equal ones, and finds the one
        key that differs. A sends its record. B merges it, and returns the result.""",
    )
    for replica, left in ("A", 176), ("B", 408):
        c.panel(left - 6, 68, 220, 312)
        c.text(left + 104, 94, f"replica {replica}", bold=True)
        subtree(c, replica, left, slice(0, len(KEYS)), ROOT_Y, True)
    steps = {
        140: "1. The roots\ndiffer",
        230: "2. Skip equal\nranges",
        320: "3. Find the\nkeys",
        446: "4. Merge their\nrecords",
    }
    for y, step in steps.items():
        c.note(24, y, step, "ink", "start")
    for x, replica in (226, "A"), (566, "B"):
        c.box(x, 446, 104, 60, f"kim\non {replica}", "orange", SMALL)
    c.arrow((284, 436), (508, 436), tone="orange")
    c.note(396, 418, "A’s record", "ink")
    c.arrow((508, 456), (284, 456), tone="orange")
    c.note(396, 474, "the merged record", "ink")
    c.caption(
        "A leaf is a hash of a key and its live dots. An inner node is",
        "the sum of its leaves, and has 256 children in a real tree.",
    )
    return c
