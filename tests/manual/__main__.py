"""Writes all generated parts of the manual: `make reference`."""

from tests.manual.pages import DOCS, FILES, current_text

for name in FILES:
    text = current_text(name)
    if not (DOCS / name).exists() or text != (DOCS / name).read_text("utf-8"):
        (DOCS / name).write_text(text, "utf-8")
        print(f"updated docs/{name}")
