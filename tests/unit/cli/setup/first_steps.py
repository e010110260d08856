"""Arguments and files for `meshlb init` and `meshlb make-ca`."""

from pathlib import Path

from meshlb.cli.setup.authority import make_ca

NODE = """\
listener = [{ name = "web", bind = "127.0.0.1:8080", pool = "app" }]
pool.app.backend = [{ name = "a", address = "127.0.0.1:9001" }]
"""
INIT = ("--address", "10.0.0.1", "--backend", "10.0.1.1:9001", "--backend", "10.0.1.2:9001")


def made_files(folder: Path) -> dict[str, bytes]:
    """Run `meshlb make-ca` in `folder`; return the contents of its files, by name."""
    make_ca.main(["--folder", str(folder)], standalone_mode=False)
    return {each.name: each.read_bytes() for each in folder.iterdir()}
