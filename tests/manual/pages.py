"""Which generator writes which file. Text outside of a page's marks is written by hand."""

import json
from pathlib import Path

from tests.manual import commands, lists, openapi, options, runbooks
from tests.manual.markdown import BEGIN, END, GENERATED
from tests.peers.protocols import table as protocols

DOCS = Path(__file__).parents[2] / "docs"

FILES = {
    "admin-api.md": openapi.paths,
    "annotations.md": lists.annotations,
    "commands.md": commands.chapters,
    "configuration.md": options.chapters,
    "monitoring/alerts.md": lists.alerts,
    "monitoring/metrics.md": lists.metrics,
    "openapi.json": lambda: json.dumps(openapi.document(), indent=1, ensure_ascii=False) + "\n",
    "protocols.md": protocols.markdown,
    "redis-commands.md": lists.redis_commands,
    "reloading.md": options.needing_upgrade,
    "../meshlb/admin/dashboard/runbooks.js": runbooks.script,
}


def current_text(name: str) -> str:
    """Return what a file has to contain, given the present code."""
    generated = FILES[name]()
    if not name.endswith(".md"):
        return generated
    by_hand = GENERATED.split((DOCS / name).read_text("utf-8"))
    assert len(by_hand) == 2, f"docs/{name} needs these two lines once:\n{BEGIN}{END}"
    return f"{BEGIN}\n{generated.strip()}\n\n{END}".join(by_hand)
