"""Sphinx's settings for `make docs`, which builds a site from the repository's Markdown files.

The pages stay plain Markdown, so whatever only Sphinx needs is added here while it reads them.
"""

import re
from pathlib import Path

from pygments.lexers.special import TextLexer
from sphinx.application import Sphinx

project = "meshlb"
extensions = ["myst_parser"]
root_doc = "docs/README"
include_patterns = ["*.md", "docs/**.md", "docker/**.md", "protocol/**.md", "tests/**/README.md"]
exclude_patterns = [".*", "build", "dist", "meshlb", "**/node_modules"]
myst_heading_anchors = 4
smartquotes = False  # It would turn `--` into a dash.
highlight_language = "text"
suppress_warnings = ["misc.highlighting_failure"]  # Examples leave parts out with "…".

html_theme = "furo"
html_title = "meshlb"
html_extra_path = ["index.html"]
html_copy_source = False
html_show_copyright = False
html_use_index = False

LINK = re.compile(r"\[([^][]+)\]\(([^)#\s]+)\)")

NOT_SEARCHED = ("docs/adr/", "protocol/", "tests/", "CHANGELOG", "docs/upgrading-from-")
"""Pages that would crowd the answers for users out of the search results."""


def navigation(index: str) -> str:
    """Return the sidebar: a group for each section of the index, with the pages that it links."""
    groups = []
    for section in index.split("\n## ")[1:]:
        caption = section.partition("\n")[0]
        titles = {page: title for title, page in LINK.findall(section)}
        pages = "".join(f"{title} <{page}>\n" for page, title in titles.items())
        groups.append(f"\n```{{toctree}}\n:hidden:\n:caption: {caption}\n\n{pages}```\n")
    return "".join(groups)


def adapt_page(app: Sphinx, name: str, source: list[str]) -> None:
    """Add the sidebar, and turn links to folders into text."""
    folder = Path(app.srcdir, name).parent
    text = LINK.sub(lambda link: link[1] if (folder / link[2]).is_dir() else link[0], source[0])
    if name == root_doc:
        text += navigation(text)
    source[0] = text


def mark_page(app: Sphinx, doctree: object) -> None:
    """Allow a page that is not in the sidebar; tests/test_docs.py says which ones have to be."""
    metadata = app.env.metadata[app.env.docname]
    metadata["orphan"] = ""
    if app.env.docname.startswith(NOT_SEARCHED):
        metadata["no-search"] = ""


def setup(app: Sphinx) -> None:
    """Register the hooks, and the languages of code blocks that Pygments does not know."""
    app.connect("source-read", adapt_page)
    app.connect("doctree-read", mark_page)
    for language in ("haproxy", "mermaid", "tinyproxy"):
        app.add_lexer(language, TextLexer)
