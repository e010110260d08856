"""Migrates a push that 0.10.0 or older has stored, for a node that has missed it."""

from meshlb.config import includes
from meshlb.config.stored_files import migrated_files
from meshlb.core.configuration.common_file import PushedFile

_MAIN = ""
"""The name of the main file, which no attachment can have."""


def migrated_push(file: PushedFile) -> PushedFile:
    """Return `file` without the options that this release has removed. This blocks.

    The result is only for this node's disk; the replicated record stays as it is.
    """
    attachments = file.attachments
    included = includes.matching_names(attachments, includes.pushed_patterns(file.content))
    before = {_MAIN: file.content} | {name: attachments[name].content for name in included}
    after = migrated_files(before, main=_MAIN)
    if after == before:
        return file
    attachments |= {name: attachments[name]._replace(content=after[name]) for name in included}
    migrated = PushedFile.of(
        file.ident,
        after[_MAIN],
        by=file.by,
        asked=file.asked,
        attachments=attachments,
        included=included,
    )
    return migrated._replace(carried_over=file.carried_over)
