"""Commands of meshlb, by a process that has loaded it: most of what one costs is its start."""

import json
import subprocess
from collections.abc import Sequence
from functools import cache
from pathlib import Path
from tempfile import TemporaryFile

from tests.peers.harness.child import PATIENCE_S, REPOSITORY, Child
from tests.peers.harness.loaded import Loader
from tests.peers.harness.mesh import Node
from tests.peers.harness.place import LOOPBACK, Place
from tests.peers.harness.pythons import python_of


def meshlb(
    node: Node, *words: str, given: str = "", patience_s: float = PATIENCE_S
) -> subprocess.CompletedProcess[str]:
    """A command that an operator gives a node, on its machine."""
    admin = f"http://127.0.0.1:{node.admin_port}"
    words = (*words, "--admin", admin)
    return command(*words, place=node.place, given=given, patience_s=patience_s, loader=node.loader)


def command(
    *words: str,
    place: Place = LOOPBACK,
    given: str = "",
    patience_s: float = PATIENCE_S,
    loader: Loader | None = None,
) -> subprocess.CompletedProcess[str]:
    """`meshlb *words`, said somewhere; `given` is its standard input."""
    namespaces = [] if place.descriptor is None else [place.descriptor]
    with TemporaryFile() as stdin, TemporaryFile() as stdout, TemporaryFile() as stderr:
        stdin.write(given.encode())
        stdin.seek(0)
        argv = ["-m", "meshlb", *words]
        streams = (stdin, stdout, stderr)
        loader = loader or (Child.loaders[0] if Child.loaders else _loader())
        process = loader.start(argv, streams, env={}, namespaces=namespaces)
        status = process.wait(patience_s)
        said = []
        for stream in (stdout, stderr):
            stream.seek(0)
            said.append(stream.read().decode())
    return subprocess.CompletedProcess(["meshlb", *words], status, *said)


@cache
def _loader() -> Loader:
    """That of benches, whose nodes are started as users start them."""
    return Loader(REPOSITORY)


_PROGRAM = """
import contextlib, io, json, sys
from meshlb.__main__ import main

said = []
for arguments in json.load(sys.stdin):
    sys.argv = ["meshlb", *arguments]
    status = 0
    out = io.TextIOWrapper(io.BytesIO(), "utf-8", write_through=True)
    with contextlib.redirect_stdout(out):
        try:
            main()
        except SystemExit as end:
            status = end.code or 0
    said.append([status, out.buffer.getvalue().decode()])
print(json.dumps(said))
"""


def outputs(*commands: Sequence[str], folder: Path = REPOSITORY, python: str = "") -> list[str]:
    """What commands of another program or Python say, one after the other; each has to succeed."""
    done = subprocess.run(
        [python or python_of(folder), "-c", _PROGRAM],
        cwd=folder,
        input=json.dumps(commands),
        capture_output=True,
        text=True,
        check=False,
    )
    assert (done.returncode, done.stderr) == (0, ""), done.stderr
    said = json.loads(done.stdout)
    for command, (status, output) in zip(commands, said, strict=True):
        assert status == 0, f"{command}: {output}"
    return [output for _, output in said]
