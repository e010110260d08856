"""A write that fails at a healthy connection ends its request, as no read would show the loss."""

import errno
import socket

import pytest

from tests.runtime.proxy.messages import head
from tests.runtime.proxy.rig import scripted

pytestmark = pytest.mark.plain


@pytest.mark.parametrize("number", [errno.ENOBUFS, errno.ENOMEM])
async def test_an_upload_that_the_kernel_has_no_memory_for_does_not_hang(
    tmp_path, monkeypatch, number
):
    async with scripted(tmp_path) as rig:
        request = head(b"POST / HTTP/1.1", b"Host: a", b"Transfer-Encoding: chunked")
        client = await rig.exchange(request)
        await (await rig.accept()).head()
        send = socket.socket.send

        def fail(sock, content, *flags):
            if b"lost" in bytes(content):
                raise OSError(number, "planted")
            return send(sock, content, *flags)

        monkeypatch.setattr(socket.socket, "send", fail)
        send(client.stream.socket._sock, b"4\r\nlost\r\n0\r\n\r\n")
        await client.broken()
