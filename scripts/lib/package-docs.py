"""Copies the documentation into a package, for scripts/package. Run it in the repository's root.

usage: python3 scripts/lib/package-docs.py FOLDER

FOLDER gets the README, and each page, image and licence that a chain of links from it reaches. They
keep their paths, because alerts link to them. No link leads out of FOLDER:

- A link to a deployment file leads to its copy, which scripts/package has put in `examples/`.
- A link to any other file becomes plain text, with the file's path in the source code.
"""

import os
import re
import shutil
import sys
from pathlib import Path

DEPLOYMENT_FILES = "scripts/deploy/"
PACKAGED = re.compile(r"docs/.*|LICENSE-.*|.*\.(md|png|svg)")
# The pattern matches code as well, so that it finds no links inside code.
CODE_OR_LINK = re.compile(
    r"^ *```.*?^ *```|`[^`]*`"
    r"|\[(?P<text>[^][]*)\]\((?![a-z]+:)(?P<path>[^)\s#]+)(?P<anchor>#[^)\s]*)?\)",
    re.M | re.S,
)


class Package:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.added: set[str] = set()

    def add(self, path: str) -> None:
        """Copies a file, and all that it links to."""
        if path in self.added:
            return
        self.added.add(path)
        copy = self.folder / path
        copy.parent.mkdir(parents=True, exist_ok=True)
        if path.endswith(".md"):
            text = Path(path).read_text(encoding="utf-8")
            text = CODE_OR_LINK.sub(lambda match: self.rewrite(match, path), text)
            copy.write_text(text, encoding="utf-8")
        else:
            shutil.copyfile(path, copy)

    def rewrite(self, match: re.Match[str], page: str) -> str:
        """Returns the text that replaces a link of a page. Adds its target if it is packaged."""
        if not match["path"]:
            return match[0]
        text = match["text"]
        target = os.path.normpath(Path(page).parent / match["path"])
        if PACKAGED.fullmatch(target) and os.path.isfile(target):
            self.add(target)
            return match[0]
        example = f"examples/{target.removeprefix(DEPLOYMENT_FILES)}"
        if target.startswith(DEPLOYMENT_FILES) and (self.folder / example).exists():
            return f"[{text}]({os.path.relpath(example, Path(page).parent)})"
        if text.strip("`/") == target:
            return text
        return f"{text} (`{target}` in the source code)"


if __name__ == "__main__":
    Package(Path(sys.argv[1])).add("README.md")
