"""Describes the commands by their help."""

import inspect
import re
import textwrap
from collections.abc import Iterator

import click

from meshlb.cli.commands import SECTIONS, main
from meshlb.cli.exit_codes import MEANINGS
from tests.manual.markdown import escaped, link, table

SHARED = "Options for reaching a node"
HEADS = ("option", "meaning")
NOTATIONS = {"(INTEGER|FLOAT) RANGE": "NUMBER", "<=x<=": " to ", r"\bx>=": "at least "}


def chapters() -> str:
    root = click.Context(main, info_name="meshlb")
    shared = option_rows(below(root, "members"))  # It has no options of its own.
    sections = {
        heading: [below(root, name) for _, names in modules for name in names]
        for heading, modules in SECTIONS.items()
    }
    contents = (
        (link(heading), ", ".join(link(it.command_path).replace("meshlb ", "") for it in commands))
        for heading, commands in sections.items()
    )
    parts = [table(("subject", "commands"), contents), f"## {SHARED}", table(HEADS, shared)]
    parts += ["## Exit codes", table(("code", "meaning"), MEANINGS)]
    for heading, commands in sections.items():
        parts += [f"## {heading}", *(part for it in commands for part in chapter(it, shared))]
    return "\n\n".join(part.rstrip() for part in parts)


def below(group: click.Context, name: str) -> click.Context:
    return click.Context(group.command.get_command(group, name), group, name)


def chapter(context: click.Context, shared: list[tuple[str, str]]) -> Iterator[str]:
    command = context.command
    yield f"### {context.command_path}"
    yield f"`{' '.join((context.command_path, *command.collect_usage_pieces(context)))}`"
    yield from paragraphs(command.help)
    rows = option_rows(context)
    is_client = set(shared) <= set(rows)
    if own := [row for row in rows if not (is_client and row in shared)]:
        yield table(HEADS, own)
    if is_client:
        yield f"It takes the {link(SHARED.lower())}."
    yield from paragraphs(command.epilog)
    if isinstance(command, click.Group):
        for name in command.list_commands(context):
            yield from chapter(below(context, name), shared)


def paragraphs(text: str | None) -> Iterator[str]:
    """Yield the paragraphs of a help text; those that are indented or not wrapped become code."""
    for block in filter(None, inspect.cleandoc(text or "").partition("\f")[0].split("\n\n")):
        if block.startswith(("\b", " ")):
            yield "```\n" + textwrap.dedent(block.rpartition("\b\n")[2]) + "\n```"
        else:
            yield sentences(block)


def sentences(text: str) -> str:
    """Return plain text as one line of Markdown, in which options are code."""
    line = " ".join(text.split())
    return escaped(re.sub(r"(`[^`]*`)|--[a-z][a-z-]*", lambda it: it[1] or f"`{it[0]}`", line))


def option_rows(context: click.Context) -> list[tuple[str, str]]:
    options = (each for each in context.command.params if isinstance(each, click.Option))
    records = filter(None, (each.get_help_record(context) for each in options))
    # Every command has `--json`, which has a section of its own.
    records = (record for record in records if record[0] != "--json")
    return [(f"`{in_words(names)}`", sentences(in_words(meaning))) for names, meaning in records]


def in_words(text: str) -> str:
    for pattern, words in NOTATIONS.items():
        text = re.sub(pattern, words, text)
    return text
