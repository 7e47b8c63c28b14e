"""Writes mdBook's source folder for scripts/site. Run it in the root of the repository.

usage: python3 scripts/lib/site-pages.py FOLDER

The site has the README, and each file that a chain of links from it reaches. So no link needs the
address of a public repository.

- A Markdown file or an image keeps its path. A README becomes the index of its folder.
- Any other file becomes a page in `files/` that shows its text.
- A folder without a README becomes a page in `files/` that lists its files.

The table of contents follows the index of the documentation. A rule separates the user guides from
the internals.
"""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

HOME = "README.md"
INDEX = "docs/README.md"
INTERNALS = "Internals"
IMAGES = (".png", ".svg")

# scripts/site puts the output of rustdoc and the scripts for diagrams at these paths.
API = "api/quorate_client/index.html"
MERMAID = ("mermaid.min.js", "site.js")

# On the site, this command is a link to its result.
API_COMMAND = "`cargo doc -p quorate-client --open`"
API_PAGE = f"""# Rust API

Open the [API documentation of `quorate-client`]({API}).
[Clients](docs/using/clients.md#rust) has an introduction.
"""
FILES_PAGE = """# Source files

The pages link to these files. They are copies from the commit that this site was built from.

"""

# The pattern matches code as well, so that it finds no links inside code.
CODE_OR_LINK = re.compile(
    r"^ *```.*?^ *```|`[^`]*`|(?:(?<=\]\()|^\[[^]\n]+\]: )(?![a-z]+:)(?P<path>[^)\s#]+)",
    re.M | re.S,
)


def read(path):
    return Path(path).read_text(encoding="utf-8")


def relative(target, page):
    return os.path.relpath(target, Path(page).parent)


def resolve(link, page):
    """The path from the root that a link leads to. A folder stands for its README."""
    path = os.path.normpath(Path(page).parent / link)
    readme = os.path.normpath(f"{path}/README.md")
    return readme if os.path.isfile(readme) else path


def place(path):
    """The path on the site for a path of the repository."""
    if path.endswith((".md", *IMAGES)):
        return re.sub(r"README\.md$", "index.md", path)
    # GitHub Pages leaves out hidden folders.
    return f"files/{path.removeprefix('.')}.md"


class Site:
    def __init__(self, folder):
        self.folder = Path(folder)
        command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
        listed = subprocess.check_output(command, text=True).split("\0")
        self.files = set(filter(os.path.isfile, listed))
        self.folders = {str(parent) for name in self.files for parent in Path(name).parents}
        # The title of each page, by its path in the repository.
        self.titles = {}

    def prepare(self, name):
        """Creates the folder for a file of the site, and returns the path of the file."""
        file = self.folder / name
        file.parent.mkdir(parents=True, exist_ok=True)
        return file

    def write(self, name, text):
        self.prepare(name).write_text(text, encoding="utf-8")

    def add(self, path):
        """Adds a file or a folder, and all that it links to."""
        if path.endswith(IMAGES):
            shutil.copy(path, self.prepare(path))
        elif path not in self.titles:
            self.titles[path] = path
            if path in self.folders:
                self.add_folder(path)
            elif path.endswith(".md"):
                self.add_page(path)
            else:
                self.add_source(path)

    def link(self, target, page):
        """Adds the target of a link, and returns the link's address on the site."""
        self.add(target)
        return relative(place(target), place(page))

    def add_page(self, path):
        def rewrite(match):
            if match[0] == API_COMMAND:
                return f"[{API_COMMAND}]({relative(API, path)})"
            target = match["path"] and resolve(match["path"], path)
            # A broken link stays as it is, and the check reports it.
            if target not in self.files and target not in self.folders:
                return match[0]
            return match[0].removesuffix(match["path"]) + self.link(target, path)

        text = CODE_OR_LINK.sub(rewrite, read(path))
        if heading := re.search(r"^# (.*)", text, re.M):
            self.titles[path] = heading[1]
        # Mermaid has megabytes, so only pages with a diagram load it.
        if "```mermaid" in text:
            text += "".join(f'\n<script src="{relative(js, path)}"></script>\n' for js in MERMAID)
        self.write(place(path), text)

    def add_source(self, path):
        copy = place(path).removesuffix(".md")
        shutil.copy(path, self.prepare(copy))
        # The language `rs`, unlike `rust`, keeps mdBook from hiding lines.
        language = Path(path).suffix[1:] or "text"
        download = f'<a href="{Path(copy).name}" download>Download this file</a>'
        code = f"``````{language}\n{read(path).rstrip()}\n``````"
        self.write(place(path), f"# `{path}`\n\n{download}\n\n{code}\n")

    def add_folder(self, path):
        inside = sorted(name for name in self.files if name.startswith(f"{path}/"))
        items = [f"- [{os.path.relpath(name, path)}]({self.link(name, path)})\n" for name in inside]
        self.write(place(path), f"# `{path}/`\n\n{''.join(items)}")

    def entry(self, path):
        return f"[{self.titles[path]}]({place(path)})"

    def parts(self):
        """The pages of each section of the index, in the order of their links."""
        sections = re.findall(r"^## ([^:\n]+)(.*?)(?=^## |\Z)", read(INDEX), re.M | re.S)
        parts = {name: [] for name, _ in sections}
        links = [
            (name, resolve(link, INDEX))
            for name, text in sections
            for link in CODE_OR_LINK.findall(text)
            if link
        ]
        for name, page in links:
            if page.endswith(".md") and page in self.titles and page not in parts[name]:
                # A page belongs to the section that is named after its folder, if that section
                # links to it. Otherwise it belongs to the last section that links to it.
                linking = [section for section, target in links if target == page]
                folder = Path(page).parent.name.capitalize()
                owner = folder if folder in linking else linking[-1]
                if name == owner and page not in (HOME, INDEX):
                    parts[name].append(page)
        return parts

    def write_contents(self):
        parts = self.parts()
        rest = sorted(set(self.titles).difference([HOME, INDEX], *parts.values()))
        sources = [path for path in rest if not path.endswith(".md")]
        others = [path for path in rest if path.endswith(".md")]

        lines = [self.entry(HOME), self.entry(INDEX)]
        for name, pages in parts.items():
            if name == INTERNALS:
                lines.append("\n---")
            lines.append(f"\n# {name}\n")
            lines += [f"- {self.entry(page)}" for page in pages]
            if name == "Reference":
                lines.append("- [Rust API](api.md)")
        lines.append("\n# From the repository\n")
        lines += [f"- {self.entry(path)}" for path in others]
        lines.append("- [Source files](files/index.md)")
        lines += [f"  - {self.entry(path)}" for path in sources]
        self.write("SUMMARY.md", "\n".join(lines) + "\n")

        items = [f"- [{path}](../{place(path)})\n" for path in sources]
        self.write("files/index.md", FILES_PAGE + "".join(items))
        self.write("api.md", API_PAGE)


if __name__ == "__main__":
    site = Site(sys.argv[1])
    site.add(HOME)
    site.write_contents()
