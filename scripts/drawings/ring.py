"""The ring with a preference list. See `Layout::preference` in crates/ring."""

import math

from canvas import Canvas, pair

LISTS = ["EAC", "ABC", "DAE", "CEB", "BDA", "ECD", "ABE", "CDB"]
CHOSEN = 1
CENTRE, INNER, OUTER = (222, 282), 98, 178


def polar(radius, partitions):
    """The point that lies so many partitions clockwise from the top."""
    angle = math.tau * partitions / len(LISTS)
    return CENTRE[0] + radius * math.sin(angle), CENTRE[1] - radius * math.cos(angle)


def sector(partition):
    start, end = partition + 0.025, partition + 0.975
    return (
        f"M{pair(polar(OUTER, start))} A{OUTER},{OUTER} 0 0 1 {pair(polar(OUTER, end))} "
        f"L{pair(polar(INNER, end))} A{INNER},{INNER} 0 0 0 {pair(polar(INNER, start))}Z"
    )


def draw():
    c = Canvas(
        584,
        "From a key to its preference list",
        """The ring has equal partitions, and the layout lists three nodes for each. The top bits of
        a key's hash select partition 1. Its nodes A, B and C are the primaries. The fallbacks D
        and E come from the next partition, clockwise.""",
    )
    for partition, nodes in enumerate(LISTS):
        tone = {CHOSEN: "blue", CHOSEN + 1: "orange"}.get(partition, "grey")
        c.add("path", tone if tone == "grey" else f"{tone} outline", d=sector(partition))
        middle = polar((INNER + OUTER) / 2, partition + 0.5)
        c.text(*middle, " ".join(nodes), tone, 19, bold=tone != "grey")
        c.note(*polar(OUTER + 17, partition + 0.5), str(partition), tone)
    c.note(222, 282, "hash of the key", "ink")
    c.text(222, 312, "001…", "blue", 24, bold=True)
    c.note(222, 340, "partition 1", "blue")
    c.arrow((222, 264), (222, 246), (308, 246), tone="blue")

    c.text(540, 92, "preference list", size=18, bold=True)
    c.panel(464, 114, 152, 208)
    c.note(540, 134, "primaries", "blue")
    for index, name in enumerate("ABC"):
        c.node((540, 176 + 56 * index), name, radius=23)
    c.panel(464, 330, 152, 152)
    c.note(540, 350, "fallbacks", "orange")
    for index, name in enumerate("DE"):
        c.node((540, 392 + 56 * index), name, "orange", radius=23)
    c.arrow((398, 232), (458, 232), tone="blue")
    c.arrow((380, 378), (458, 378), tone="orange")

    c.caption(
        "The layout lists the primaries of each partition.",
        "Fallbacks are the other nodes that follow clockwise.",
        "A real ring has 256 to 4,096 partitions by default.",
    )
    return c
