"""The rules for findings about reloads and upgrades."""

from collections.abc import Iterator
from typing import Final

from meshlb.monitoring.findings.finding import WARNING, Finding, Trouble
from meshlb.monitoring.rules.evidence import Evidence

RELOAD_FAILED: Final = Trouble("reload_failed", WARNING, "The last reload failed", detail="{why}")
UPGRADE_FAILED: Final = Trouble(
    "upgrade_failed", WARNING, "The last upgrade failed", detail="{why}"
)
STOLEN_SECRETS: Final = Trouble(
    "stolen_secrets",
    WARNING,
    "Stolen secrets still work",
    detail="run `meshlb keys rotate --stolen` on the remaining machines",
)
OTHER_FILE: Final = Trouble(
    "other_files",
    WARNING,
    "Member {member} uses another configuration",
    detail="{why}; `meshlb push` gives all nodes the same file",
)


def of_changes(evidence: Evidence) -> Iterator[Finding]:
    """Yield failed reloads and upgrades, an unfinished rotation, and differing configurations."""
    config, upgrade = evidence.status["config"], evidence.status["upgrade"]
    if config.get("faults"):
        yield RELOAD_FAILED(why="; ".join(config["faults"]), since=config["failed_at"])
    for member, why in config.get("differing", {}).items():
        yield OTHER_FILE(member=member, why=why)
    if evidence.has_stolen_secrets:
        yield STOLEN_SECRETS()
    if upgrade["failed_at"]:
        yield UPGRADE_FAILED(why=upgrade["reason"], since=upgrade["failed_at"])
