"""Migrates a push that 0.10.0 or older has stored, for a node that has missed it."""

from meshlb.config import includes
from meshlb.config.stored_files import migrated_files
from meshlb.core.configuration.common_file import PushedFile

_MAIN = ""
"""The name of the main file, which no attachment can have."""


def migrated_push(file: PushedFile) -> PushedFile:
    """Return `file` in a form that this release reads. This blocks.

    The result is only for this node's disk; the replicated record stays as it is.
    """
    if file.is_tracked:
        return file
    attachments = file.attachments
    before = {_MAIN: file.content} | {
        name: attached.content for name, attached in attachments.items()
    }
    after = migrated_files(before, main=_MAIN)
    if after == before:
        return file
    attachments = {name: attachments[name]._replace(content=after[name]) for name in attachments}
    included = includes.matching_names(attachments, includes.pushed_patterns(after[_MAIN]))
    migrated = PushedFile.of(
        file.ident,
        after[_MAIN],
        by=file.by,
        asked=file.asked,
        attachments=attachments,
        included=included,
    )
    return file._replace(packed=migrated.packed, digest=migrated.digest)
