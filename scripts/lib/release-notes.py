"""Prints the release notes: one version's section of CHANGELOG.md, with absolute links.

usage: python3 scripts/lib/release-notes.py VERSION URL

URL is the address at which the repository's files of this version can be viewed.
"""

import re
import sys
from pathlib import Path
from urllib.parse import urljoin

CHANGELOG = "CHANGELOG.md"
# The target of an inline link or image, or of a link reference definition.
LINK_TARGET = re.compile(r"(\]\(|^\[[^]]+\]: +)([^\s)]+)", re.MULTILINE)


def main():
    version, url = sys.argv[1:]
    if not url.startswith(("https://", "http://")):
        sys.exit(f"not an HTTP URL: {url}")
    sections = re.split(r"^(?=## )", Path(CHANGELOG).read_text(), flags=re.MULTILINE)
    notes = next((text for text in sections if text.split()[:2] == ["##", version]), None)
    if notes is None:
        sys.exit(f"'## {version}' not found in {CHANGELOG}. Add release notes.")
    base = f"{url.rstrip('/')}/{CHANGELOG}"
    print(LINK_TARGET.sub(lambda link: link[1] + urljoin(base, link[2]), notes).rstrip())


if __name__ == "__main__":
    main()
