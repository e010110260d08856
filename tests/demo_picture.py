"""Draws the README's picture of the demo from a running one: `python -m tests.demo_picture FILE`.

The picture is what the terminal shows once clients of a killed backend have come to another one.
"""

import io
import re
import sys
import tempfile
from pathlib import Path

import trio
from rich.console import Console

from meshlb.demo.director import DemoOptions, Director
from meshlb.demo.mesh_watch import MeshWatch
from meshlb.demo.ports import Ports
from meshlb.demo.stage import build_cluster
from meshlb.demo.view import DemoScreen

PORT = 8080
WIDTH, HEIGHT = 118, 46
SOME_MORE_S = 2.0
FONT_FACES = re.compile(r" *@font-face \{.*?\}\n", re.DOTALL)
"""A page that shows the picture loads nothing from elsewhere."""
PLAN = DemoOptions(
    nodes=3, backends=3, clients=12, seconds=60.0, port=PORT, kill=True, no_browser=True
)


class Painter(Director):
    """A demo whose screen is kept in a file."""

    file = Path()

    async def _draw(self, watch: MeshWatch) -> None:
        while not any("still signed in" in event.text for event in self._story.events):  # noqa: ASYNC110 - this only looks
            await trio.sleep(0.1)
        await trio.sleep(SOME_MORE_S)
        console = Console(record=True, width=WIDTH, height=HEIGHT, file=io.StringIO())
        console.print(DemoScreen(self._stage, watch, self._score, self._story, self._title))
        drawn = FONT_FACES.sub("", console.export_svg(title="make demo"))
        self.file.write_text(drawn.replace("Fira Code", "DejaVu Sans Mono"), encoding="utf-8")
        print(f"{self.file} is drawn")


def main() -> None:
    Painter.file = Path(sys.argv[1])
    console = Console(force_terminal=True, file=io.StringIO())
    with tempfile.TemporaryDirectory() as folder, Ports() as ports:
        stage = build_cluster(Path(folder), ports, nodes=3, backends=3, port=PORT)
        sys.exit(trio.run(Painter(PLAN, stage, console).run))


if __name__ == "__main__":
    main()
