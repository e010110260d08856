"""Keeps the file `environment`, by which commands find the local node, in step with `[admin]`.

It has lines such as `MESHLB_ADMIN=http://HOST:PORT`. The node updates it, and not a command,
because only the node knows when new settings take effect.
"""

import re
from contextlib import suppress
from pathlib import Path

from meshlb.config.drafts import NewFile, drafts
from meshlb.config.schema import Settings
from meshlb.files.foreign_paths import open_to_read
from meshlb.model import Address
from meshlb.text.host_port import in_brackets


def follow_admin(config: Path, settings: Settings) -> None:
    """Correct the port and the scheme, unless an operator has chosen another host than `bind`."""
    path = config.with_name("environment")
    bind = settings.admin.bind
    tls = settings.admin.tls
    if config.name != "node.toml" or not isinstance(bind, Address) or not bind.port:
        return
    with suppress(OSError, UnicodeError):
        with open_to_read(path) as file:
            text = file.read().decode()
        host = re.escape(in_brackets(bind.host))
        if (line := re.search(rf"(?m)^MESHLB_ADMIN=(https?)://{host}:\d+$", text)) is None:
            return
        # For a certificate from a file, only the operator knows the CA and the name.
        scheme = "http" if tls is None else "https" if tls.issuer_file else line[1]
        current = f"MESHLB_ADMIN={scheme}://{bind}"
        if tls is not None and tls.issuer_file and "MESHLB_ADMIN_CA=" not in text:
            current += f"\nMESHLB_ADMIN_CA={tls.issuer_file}"
        if current != line[0]:
            new = NewFile(text.replace(line[0], current).encode(), path.stat().st_mode & 0o777)
            with drafts(path, {path: new}) as made:
                made.commit()
