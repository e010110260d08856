"""A real Java client, which repeats a POST in silence if its connection ends without a response.

The program is compiled once for all sites, and each site has one small JVM for all its orders.
"""

import asyncio
import subprocess
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.peers.harness.backends import require

SMALL_JVM = ("-Xint", "-Xmx32m", "-XX:+UseSerialGC", "-XX:-UsePerfData")


@cache
def compile_program() -> TemporaryDirectory[str]:
    """Return the folder with the compiled program. Call this before any site runs."""
    require("java", "javac")
    folder = TemporaryDirectory(prefix="meshlb-java-")
    source = Path(__file__).with_name("Orders.java")
    subprocess.run(["javac", "-d", folder.name, source], check=True)
    return folder


class JavaClient:
    """A JVM in the network namespace of the thread that starts it. It ends with its input."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        assert process.stdin is not None
        self._process = process
        self._input = process.stdin

    @classmethod
    async def start(cls, *, timeout_s: float) -> JavaClient:
        """Return once the JVM runs; `timeout_s` limits each attempt to connect or to read."""
        words = ("--class-path", compile_program().name, "Orders", str(round(timeout_s * 1000)))
        process = await asyncio.create_subprocess_exec(
            "java", *SMALL_JVM, *words, stdin=subprocess.PIPE, stdout=subprocess.PIPE
        )
        assert process.stdout is not None
        assert await process.stdout.readline() == b"ready\n", "Java has not started"
        return cls(process)

    def post(self, url: str) -> None:
        self._input.write(f"{url}\n".encode())

    async def finish(self) -> None:
        """Wait until all its requests have ended."""
        self._input.close()
        assert await self._process.wait() == 0, "Java has failed"
