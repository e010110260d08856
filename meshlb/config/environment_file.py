"""Keeps the file `environment`, by which commands find the local node, in step with `[admin]`.

That file is next to the configuration, and has lines such as `MESHLB_ADMIN=http://HOST:PORT`. The
node updates it, and not a command, because only the node knows when new settings take effect.
"""

import os
import re
from contextlib import suppress
from pathlib import Path

from meshlb.config.drafts import NewFile, drafts
from meshlb.config.loader import read_content
from meshlb.config.schema import Settings
from meshlb.files.foreign_paths import open_to_read
from meshlb.model import Address
from meshlb.text.host_port import in_brackets
lazy from meshlb.config.certificates.issuer import meshlb_cas_in


def update_environment_file(config_path: Path, settings: Settings) -> None:
    """Update the port and the scheme of `MESHLB_ADMIN`, and `MESHLB_ADMIN_CA` if that is needed.

    The file stays as it is if an operator has put in another host than that of `admin.bind`.
    """
    path = config_path.with_name("environment")
    bind = settings.admin.bind
    tls = settings.admin.tls
    # The setup commands write `environment` for the configuration that they name `node.toml`.
    if config_path.name != "node.toml" or not isinstance(bind, Address) or not bind.port:
        return
    with suppress(OSError, UnicodeError):
        with open_to_read(path) as file:
            text = file.read().decode()
        host = re.escape(in_brackets(bind.host))
        if (line := re.search(rf"(?m)^MESHLB_ADMIN=(https?)://{host}:\d+$", text)) is None:
            return

        # `issuer_file` has the CA with which the node signs its own certificate. For any other
        # certificate, only the operator knows its CA and its name, so the scheme that the line has
        # (`line[1]`) stays.
        scheme = "http" if tls is None else "https" if tls.issuer_file else line[1]
        new_lines = f"MESHLB_ADMIN={scheme}://{bind}"
        if tls is not None and tls.issuer_file:
            ca_line = re.search(r"(?m)^MESHLB_ADMIN_CA=(/.*)\n?", text)
            if ca_line is not None and _is_outdated(Path(ca_line[1].strip()), tls.issuer_file):
                text = text.replace(ca_line[0], "")
            if "MESHLB_ADMIN_CA=" not in text:
                new_lines += f"\nMESHLB_ADMIN_CA={tls.issuer_file}"
        if new_lines != line[0]:
            new_file = NewFile.in_place_of(path, text.replace(line[0], new_lines).encode())
            if os.geteuid() != 0:  # Only root can give the file another owner.
                new_file = new_file._replace(owner=None)
            # This writes a temporary file, and `commit` renames it.
            with drafts(path, {path: new_file}) as staged:
                staged.commit()


def _is_outdated(ca_file: Path, issuer_file: Path) -> bool:
    """Return whether `ca_file` is gone, or has only CAs of meshlb that `issuer_file` lacks.

    A file with any other CA is the operator's choice.
    """
    try:
        trusted = meshlb_cas_in(ca_file, read_content(ca_file, open_to_read))
        in_use = meshlb_cas_in(issuer_file, read_content(issuer_file))
    except ValueError:
        return not os.path.lexists(ca_file)
    return bool(trusted) and set(trusted).isdisjoint(in_use)
