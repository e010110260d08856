"""Sphinx's settings for `make docs`, which builds a site from the repository's Markdown files.

The pages stay plain Markdown, so whatever only Sphinx needs is added here while it reads them.
"""

import re
from collections import defaultdict
from functools import cache
from pathlib import Path
from posixpath import normpath

from pygments.lexers.special import TextLexer
from sphinx.application import Sphinx

ROOT = Path(__file__).resolve().parents[2]
MERMAID = ROOT / "build/docs/mermaid.min.js"

project = "meshlb"
extensions = ["myst_parser"]
root_doc = "docs/README"
include_patterns = ["*.md", "docs/**.md", "docker/**.md", "protocol/**.md", "tests/**README.md"]
exclude_patterns = [".*", "build", "dist", "meshlb", "**/node_modules"]
myst_heading_anchors = 4
smartquotes = False  # It would turn `--` into a dash.
highlight_language = "text"
suppress_warnings = ["misc.highlighting_failure"]  # Examples leave parts out with "…".

html_theme = "furo"
html_title = "meshlb"
html_extra_path = ["index.html"]
html_static_path = [str(MERMAID), "diagrams.js"] if MERMAID.exists() else []
html_copy_source = False
html_show_copyright = False
html_use_index = False

LINK = re.compile(r"\[([^][]+)\]\(([^)#\s]+)\)")

NOT_SEARCHED = (
    "docs/adr/",
    "protocol/",
    "tests/",
    "CHANGELOG",
    "CONTRIBUTING",
    "UPGRADING",
    "docs/architecture",
    "docs/life-of-a-request",
    "docs/where-to-change",
)
"""Pages of the index that would crowd the answers for users out of the search results."""

SEARCHED_DETAILS = ("docs/reference/", "protocol/guarantees")
"""Pages outside the guides that users search: they have the exact conditions."""


@cache
def indexed_pages() -> dict[str, tuple[str, str]]:
    """Return the section and the words of the index's first link to each page, by its name."""
    pages: dict[str, tuple[str, str]] = {}
    for section in (ROOT / f"{root_doc}.md").read_text("utf-8").split("\n## ")[1:]:
        for words, target in LINK.findall(section):
            if target.endswith(".md"):
                name = normpath(f"docs/{target}").removesuffix(".md")
                pages.setdefault(name, (section.partition("\n")[0], words))
    return pages


def navigation() -> str:
    """Return the sidebar: a group for each section of the index, with the pages that it links."""
    groups: dict[str, str] = defaultdict(str)
    for name, (caption, words) in indexed_pages().items():
        groups[caption] += f"{words[0].upper()}{words[1:]} </{name}>\n"
    return "".join(
        f"\n```{{toctree}}\n:hidden:\n:caption: {caption}\n\n{pages}```\n"
        for caption, pages in groups.items()
    )


def adapt_page(app: Sphinx, name: str, source: list[str]) -> None:
    """Add the sidebar, and turn links to folders into text."""
    folder = Path(app.srcdir, name).parent
    text = LINK.sub(lambda link: link[1] if (folder / link[2]).is_dir() else link[0], source[0])
    if name == root_doc:
        text += navigation()
    source[0] = text


def mark_page(app: Sphinx, doctree: object) -> None:
    """Allow a page that is not in the sidebar; tests/test_docs.py says which ones have to be."""
    metadata = app.env.metadata[app.env.docname]
    metadata["orphan"] = ""
    name = app.env.docname
    is_guide = name in (root_doc, *indexed_pages()) and not name.startswith(NOT_SEARCHED)
    if not is_guide and not name.startswith(SEARCHED_DETAILS):
        metadata["no-search"] = ""


def draw_diagrams(app: Sphinx, name: str, template: str, context: dict, doctree: object) -> None:
    """Load Mermaid, which is large, only in the pages that have a diagram."""
    if MERMAID.exists() and "highlight-mermaid" in context.get("body", ""):
        app.add_js_file(MERMAID.name)
        app.add_js_file("diagrams.js")


def setup(app: Sphinx) -> None:
    """Register the hooks, and the languages of code blocks that Pygments does not know."""
    app.connect("source-read", adapt_page)
    app.connect("doctree-read", mark_page)
    app.connect("html-page-context", draw_diagrams)
    for language in ("haproxy", "mermaid", "tinyproxy"):
        app.add_lexer(language, TextLexer)
