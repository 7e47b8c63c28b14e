"""The phases of a layout change. See rules R4 and R12 in docs/design/protocol.md."""

from canvas import SMALL, Canvas

OLD, NEW = ("A B C", "orange"), ("A B D", "blue")
# The phase, what happens in it, the layouts of reads and of writes, and what ends the phase.
PHASES = [
    ("before", "A, B and C are the replicas", [OLD], [OLD], "Paxos chooses the new layout"),
    ("bootstrapping", "D copies from A, B and C", [OLD], [OLD, NEW], "all nodes have their data"),
    ("retiring", "C hands over its last writes", [NEW], [OLD, NEW], "all nodes are ready"),
    ("dropping", "C deletes its copy", [NEW], [NEW], "the old data is deleted"),
    ("done", "A, B and D are the replicas", [NEW], [NEW], None),
]
READS_X, WRITES_X = 352, 510


def draw():
    c = Canvas(
        696,
        "A layout change: D replaces C",
        """While the new replica D is bootstrapping, reads use the old layout. While the old layout
        is retiring, reads use the new one. In both phases, a write needs a quorum in both layouts.
        Then C drops its copy, and the change is done.""",
    )
    c.text(READS_X, 80, "reads", bold=True)
    c.text(WRITES_X, 80, "writes", bold=True)
    for index, (name, detail, reads, writes, end) in enumerate(PHASES):
        y = 136 + 116 * index
        c.panel(24, y - 36, 592, 72)
        c.text(40, y - 13, name, bold=True, anchor="start")
        c.note(40, y + 15, detail, "ink", "start")
        for centre, layouts in (READS_X, reads), (WRITES_X, writes):
            for place, (nodes, tone) in enumerate(layouts):
                x = centre + 102 * (place - (len(layouts) - 1) / 2)
                c.box(x, y, 80, 40, nodes, tone, SMALL)
        if len(writes) > 1:
            c.text(WRITES_X, y, "+", size=SMALL, bold=True)
        if end:
            c.arrow((60, y + 40), (60, y + 76))
            c.note(80, y + 57, end, anchor="start")
    c.caption("With two live layouts, a write needs a quorum in each.")
    return c
