"""Prints the manual page of `meshlb`, made of the help of its commands."""

import time

import click

from meshlb import __version__
from meshlb.cli.commands import main

ESCAPED = str.maketrans({"\\": r"\e", "-": r"\-"})


def text(plain: str) -> str:
    """Escape text for a manual page, so that no line is read as a roff request."""
    lines = plain.translate(ESCAPED).splitlines()
    return "\n".join(r"\&" + line if line.startswith((".", "'")) else line for line in lines)


def options(command: click.Command, context: click.Context) -> str:
    """Return a paragraph for each option and argument."""
    records = [parameter.get_help_record(context) for parameter in command.get_params(context)]
    return "".join(
        f".TP\n.B {text(names)}\n{text(words)}\n" for names, words in filter(None, records)
    )


def page() -> str:
    """Return the whole page."""
    date = time.strftime("%Y-%m-%d", time.gmtime())
    parts = [
        f'.TH MESHLB 1 "{date}" "meshlb {__version__}" "User Commands"',
        ".SH NAME\nmeshlb \\- sticky\\-session proxy whose nodes agree on every pin",
        ".SH SYNOPSIS\n.B meshlb\n[OPTIONS] COMMAND [ARGS]...",
        ".SH COMMANDS",
    ]
    with click.Context(main, info_name="meshlb") as above:
        for name in main.list_commands(above):
            command = main.get_command(above, name)
            with click.Context(command, info_name=name, parent=above) as context:
                usage = " ".join(command.collect_usage_pieces(context))
                parts.append(f".SS meshlb {text(name)} {text(usage)}\n{text(command.help or '')}")
                parts.append(options(command, context))
    parts.append(".SH SEE ALSO\nThe manual is in /usr/share/doc/meshlb/docs.")
    return "\n".join(parts)


if __name__ == "__main__":
    print(page())
