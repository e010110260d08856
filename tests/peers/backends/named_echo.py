"""A TCP backend that waits for its client's first bytes, sends its name in a line, and echoes.

Run as `python -m tests.peers.backends.named_echo --name NAME --port PORT`.
"""

import asyncio
from contextlib import closing, suppress

from tests.peers.backends.arguments import parse_arguments


async def run(name: str, port: int) -> None:
    async def echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        unsent_name = f"{name}\n".encode()
        with closing(writer), suppress(ConnectionError):
            while piece := await reader.read(65_536):
                writer.write(unsent_name + piece)
                unsent_name = b""
                await writer.drain()

    await (await asyncio.start_server(echo, "127.0.0.1", port)).serve_forever()


if __name__ == "__main__":
    arguments = parse_arguments()
    asyncio.run(run(arguments.name, arguments.port))
