"""A sloppy quorum and its hint. See rule R9 in docs/design/protocol.md."""

from canvas import SMALL, Canvas


def draw():
    c = Canvas(
        600,
        "A sloppy quorum and its hint",
        """The primary C is down. The coordinator A stores a put, sends it to the primary B, and
        sends a hint for C to the fallback D. The hint counts for w, but not for pw. When C is
        back, D hands the hint over, and deletes it once C has the write on disk.""",
    )
    c.panel(24, 68, 592, 326)
    c.text(42, 96, "1. C is down", bold=True, anchor="start")
    coordinator, up, down, fallback = (224, 226), (410, 136), (410, 226), (410, 316)
    c.box(80, 226, 80, 44, "client", "ink", SMALL)
    c.arrow((124, 226), (194, 226), tone="blue")
    c.note(156, 208, "put", "ink")
    c.node(coordinator, "A")
    c.note(196, 284, "primary and\ncoordinator", "blue")
    c.node(up, "B")
    c.note(448, 136, "primary", "blue", "start")
    c.node(down, "C", "grey", dashed=True)
    c.note(448, 226, "primary, down", anchor="start")
    c.node(fallback, "D", "orange")
    c.note(448, 316, "fallback, stores\na hint for C", "orange", "start")
    c.link(coordinator, up)
    c.link(coordinator, fallback, "orange")
    c.line((256, 226), (326, 226), dashed=True)
    c.line((332, 218), (348, 234))
    c.line((332, 234), (348, 218))
    c.note(320, 370, "The hint counts for w, but never for pw.", "ink")

    c.panel(24, 406, 592, 170)
    c.text(42, 434, "2. C is back: hinted handoff", bold=True, anchor="start")
    c.node((150, 500), "D", "orange")
    c.node((490, 500), "C")
    c.arrow((182, 490), (458, 490), tone="orange")
    c.note(320, 473, "the hint", "orange")
    c.arrow((458, 510), (182, 510), tone="blue", dashed=True)
    c.note(320, 527, "“I have it on disk”", "blue")
    c.note(320, 557, "Only then does D delete the hint.", "ink")
    return c
