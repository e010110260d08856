"""The manual's advice on each kind of finding, for the dashboard, which needs no other site."""

import json
import re
from pathlib import Path

PAGE = Path(__file__).parents[2] / "docs" / "troubleshooting.md"


def script() -> str:
    """Return a script with the paragraphs of each section, without tables and link targets."""
    text = re.sub(r"\[([^]]*)\]\([^)]*\)", r"\1", PAGE.read_text("utf-8"))
    lines = ["// `make reference` writes this file from troubleshooting.md.", "const RUNBOOKS = {"]
    for kind, section in re.findall(r"(?ms)^### `(\w+)`\n(.*?)(?=^#|\Z)", text):
        paragraphs = [each for each in section.strip().split("\n\n") if not each.startswith("|")]
        lines.append(f"  {kind}: {json.dumps(paragraphs)},".replace("<", r"\u003c"))
    return "\n".join([*lines, "};", ""])
