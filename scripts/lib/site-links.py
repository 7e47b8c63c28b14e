"""Checks the links, images and anchors of the rendered site, for scripts/site --check.

usage: python3 scripts/lib/site-links.py FOLDER

Links to other sites are not checked, because the check must work without a network. Links into
`api/` are checked here, and rustdoc checks the links inside it.
"""

import functools
import os
import sys
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote, urlsplit


class Page(HTMLParser):
    def __init__(self):
        super().__init__()
        self.anchors = set()
        self.links = set()

    def handle_starttag(self, tag, attributes):
        for name, value in attributes:
            if name == "id":
                self.anchors.add(value)
            elif name in ("href", "src") and value:
                self.links.add(value)


@functools.cache
def parse(path):
    page = Page()
    page.feed(Path(path).read_text(encoding="utf-8"))
    return page


def problem(path, link):
    """What is wrong with a link of a page, or None."""
    url = urlsplit(link)
    if url.scheme or url.netloc:
        return None
    target = os.path.normpath(Path(path).parent / unquote(url.path)) if url.path else path
    # The site may be published below any path.
    if target.startswith(("/", "..")):
        return "leaves the site"
    if not os.path.isfile(target):
        return "leads to no file"
    if url.fragment:
        if not target.endswith(".html") or unquote(url.fragment) not in parse(target).anchors:
            return "leads to no section"
    return None


def main():
    os.chdir(sys.argv[1])
    pages = sorted(str(path) for path in Path().rglob("*.html") if path.parts[0] != "api")
    links = [(path, link) for path in pages for link in sorted(parse(path).links)]
    found = [f"{path}: {link} {text}" for path, link in links if (text := problem(path, link))]
    print(*found, f"{len(pages)} pages, {len(links)} links, {len(found)} problems", sep="\n")
    return 1 if found or not pages else 0


if __name__ == "__main__":
    sys.exit(main())
