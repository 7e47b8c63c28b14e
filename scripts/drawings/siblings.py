"""Siblings and their vector clocks. See docs/design/data.md#versions."""

from canvas import SMALL, Canvas


def value(c, x, y, text, dot, width=250):
    c.box(x, y, width, 48)
    c.text(x - width / 2 + 16, y, text, anchor="start")
    c.box(x + width / 2 - 40, y, 62, 32, dot, "ink", SMALL)


def draw():
    c = Canvas(
        690,
        "Concurrent puts become siblings",
        """Two clients read the value with the dot A:1, and put with this context through the
        replicas A and B. The new values A:2 and B:1 both replace A:1, and stay as siblings. A put
        with the context of both replaces them by the value A:3.""",
    )
    value(c, 320, 100, "milk", "A:1")
    c.note(484, 100, "dot: actor\nand counter", anchor="start")
    c.line((440, 100), (476, 100))

    c.note(320, 188, "Two clients\nhave read A:1")
    c.arrow((240, 128), (215, 216), tone="blue")
    c.arrow((400, 128), (425, 216), tone="blue")
    c.note(206, 174, "put through A\ncontext {A:1}", "ink", "end")
    c.note(434, 174, "put through B\ncontext {A:1}", "ink", "start")
    value(c, 170, 244, "milk, eggs", "A:2")
    value(c, 470, 244, "milk, tea", "B:1")

    c.arrow((170, 272), (170, 322), tone="blue")
    c.arrow((470, 272), (470, 322), tone="blue")
    c.note(320, 297, "The replicas merge")
    c.panel(24, 326, 592, 132)
    c.text(320, 350, "Siblings: a get returns both", "orange", bold=True)
    value(c, 170, 396, "milk, eggs", "A:2")
    value(c, 470, 396, "milk, tea", "B:1")
    c.note(320, 440, "tombstone: A:1")

    c.arrow((320, 462), (320, 528), tone="blue")
    c.note(304, 494, "A client merges\nthe two values", anchor="end")
    c.note(336, 494, "put through A\ncontext {A:2, B:1}", "ink", "start")
    value(c, 320, 556, "milk, eggs, tea", "A:3", width=290)
    c.note(320, 598, "tombstones: A:1–2, B:1")
    c.caption(
        "A context is a vector clock of the dots that a client has read.",
        "A put replaces exactly these values.",
    )
    return c
