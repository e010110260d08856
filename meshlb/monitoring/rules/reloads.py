"""The monitoring rules for reloads, upgrades and the rotation of secrets.

`meshlb keys rotate --stolen` replaces secrets after a theft. It first marks the secrets file with a
`# Stolen` line, and then adds the new secret.
"""

from collections.abc import Iterator
from typing import Final

from meshlb.monitoring.findings.finding import WARNING, Finding, FindingType
from meshlb.monitoring.rules.evidence import Evidence

NEW_SECRET_GRACE_S: Final = 5.0
"""How long `keys rotate --stolen` may take between writing `# Stolen` and the new secret."""

RELOAD_FAILED: Final = FindingType(
    "reload_failed", WARNING, "The last reload failed", detail="{why}"
)
UPGRADE_FAILED: Final = FindingType(
    "upgrade_failed", WARNING, "The last upgrade failed", detail="{why}"
)
STOLEN_SECRETS: Final = FindingType(
    "stolen_secrets",
    WARNING,
    "Stolen secrets still work",
    detail="run `meshlb keys rotate --stolen` on the remaining machines",
)
NEW_SECRET_MISSING: Final = FindingType(
    "stolen_secrets",
    WARNING,
    "Stolen secrets may still work: the `secrets_file` has a `# Stolen` line, but no new secret",
    detail="finish `meshlb keys rotate --stolen` on that machine; if the stolen secrets are gone"
    " already, delete the line, also in any tool that writes the file, and send the node a SIGHUP",
)
REVOKED_CREDENTIAL: Final = FindingType(
    "revoked_credential",
    WARNING,
    "The credential `{credential}` is revoked, so its clients are refused",
    detail="put the current one or a new one into {path}, and send the node a SIGHUP",
)
CONFIG_DIFFERS: Final = FindingType(
    "other_files",
    WARNING,
    "Member {member} uses another configuration",
    detail="{why}; `meshlb push` gives all nodes the same file",
)
ROTATION_OVERDUE: Final = FindingType(
    "left_behind",
    WARNING,
    "`meshlb keys rotate {credential}` is not finished",
    detail="the old credential still works after a week; run that command with --finish",
)
ROTATION_FAILED: Final = FindingType(
    "reload_failed", WARNING, "`meshlb keys rotate {credential}` is not in force", detail="{why}"
)


def config_change_findings(evidence: Evidence) -> Iterator[Finding]:
    """Yield findings for failed reloads, rotations and upgrades, and differing configurations."""
    config = evidence.status.config
    upgrade = evidence.status.upgrade
    if config.faults:
        yield RELOAD_FAILED(why="; ".join(config.faults), since=config.failed_at)
    for member, reason in config.differing.items():
        yield CONFIG_DIFFERS(member=member, why=reason)

    if evidence.lacks_new_secret:
        yield NEW_SECRET_MISSING(after_s=NEW_SECRET_GRACE_S)
    elif evidence.has_stolen_secrets:
        yield STOLEN_SECRETS()
    for file in evidence.refused_credentials:
        yield REVOKED_CREDENTIAL(credential=file.label, path=str(file.path))
    for credential in config.overdue_rotations:
        yield ROTATION_OVERDUE(credential=credential)
    for credential, reason in config.failed_rotations.items():
        yield ROTATION_FAILED(credential=credential, why=reason)

    if upgrade.failed_at:
        yield UPGRADE_FAILED(why=upgrade.reason, since=upgrade.failed_at)
