"""A write across regions. See crates/node/src/coordinator/write/relay.rs."""

from canvas import SMALL, Canvas

LEVELS = {
    "local_quorum": "2 of the 3 copies in eu (default)",
    "quorum": "5 of all 9 copies",
    "each_quorum": "2 of 3 copies in each region",
}


def draw():
    c = Canvas(
        660,
        "A write crosses to each region once",
        """The coordinator A in region eu sends a write to the two other replicas of its region, and
        to one relay in each of the regions us and ap. Each relay passes it on to the two other
        replicas there. All replicas acknowledge to the coordinator. With local_quorum, the client
        waits only for two copies in eu.""",
    )
    coordinator = (214, 278)
    c.panel(24, 68, 252, 420)
    c.text(42, 94, "eu", bold=True, anchor="start")
    c.box(76, 278, 80, 44, "client", "ink", SMALL)
    c.arrow((120, 278), (184, 278), tone="blue")
    c.note(150, 260, "put", "ink")
    c.note(142, 320, "coordinator", "blue")
    c.node(coordinator, "A")
    for name, y in ("B", 140), ("C", 416):
        c.node((214, y), name)
        c.link(coordinator, (214, y))

    for region, top, names in ("us", 68, "DEF"), ("ap", 286, "GHI"):
        relay = (440, top + 101)
        c.panel(376, top, 240, 202)
        c.text(394, top + 26, region, bold=True, anchor="start")
        c.node(relay, names[0], "orange")
        c.note(440, top + 146, "relay", "orange")
        c.link(coordinator, relay, "orange")
        for name, y in (names[1], top + 54), (names[2], top + 148):
            c.node((562, y), name)
            c.link(relay, (562, y))
    c.note(326, 278, "once", "orange")

    c.note(24, 516, "All replicas acknowledge to A. The client waits for:", "ink", "start")
    for index, (level, copies) in enumerate(LEVELS.items()):
        c.text(48, 554 + 34 * index, level, "blue", 20, bold=True, anchor="start")
        c.text(230, 554 + 34 * index, copies, size=20, anchor="start")
    return c
