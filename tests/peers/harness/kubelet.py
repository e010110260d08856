"""A kubelet without containers: each pod is an HTTP server at an address of its own.

    python -m tests.peers.harness.kubelet API TOKEN CA_FILE

It runs the pods of `MACHINE` and reports them ready, so Deployments roll and scale as in a real
cluster. A deleted pod serves for as many more seconds as its annotation `drain` says, like one with
a preStop hook; one that is deleted by force stops at once. `Cluster` starts this program in its own
network namespace, which is the only place where the addresses of `POD_NETWORK` exist.

A pod answers with its name in X-Backend, and with the request as JSON. `/login` sets JSESSIONID,
and after an upgrade the pod returns every byte. Like a server in Go, it sends no Server field.
After `/close` it closes its port and its connections, but Kubernetes still reports it as serving.
By HTTP/2 it answers every request as a gRPC call, with the name of its application.
"""

import asyncio
import contextlib
import json
import secrets
import ssl
import sys
from email.utils import formatdate
from ipaddress import ip_network
from typing import Any

import httpx
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import StreamEnded

MACHINE = "machine-1"
POD_NETWORK = ip_network("10.1.0.0/16")
POD_PORT = 8080
RETRY_S = 0.2

UPGRADED = (
    "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n"
    "Sec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n"
)
"""The response to `live.HANDSHAKE`."""


class Pod:
    """The application in one pod."""

    def __init__(self, metadata: dict[str, Any], address: str) -> None:
        self.address = address
        self._name, self._app = metadata["name"], metadata["labels"]["app"]
        self._clients: set[asyncio.StreamWriter] = set()

    async def start(self) -> None:
        self._server = await asyncio.start_server(self._serve, self.address, POD_PORT)

    def stop(self) -> None:
        self._server.close()
        for client in self._clients:
            client.close()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._clients.add(writer)
        with contextlib.suppress(OSError, asyncio.IncompleteReadError):
            while await self._answer(reader, writer):
                pass
        self._clients.discard(writer)
        writer.close()

    async def _answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> bool:
        """Answer one request; return whether another may follow."""
        start, *lines = (await reader.readuntil(b"\r\n\r\n")).decode()[:-4].split("\r\n")
        if start == "PRI * HTTP/2.0":
            await self._answer_calls(f"{start}\r\n\r\n".encode(), reader, writer)
            return False
        fields: dict[str, str] = {}
        for name, value in (line.split(":", 1) for line in lines):
            fields[name.lower()] = ", ".join(
                filter(None, [fields.get(name.lower()), value.strip()])
            )
        await reader.readexactly(int(fields.get("content-length", 0)))
        if "upgrade" in fields:
            writer.write(f"{UPGRADED}X-Backend: {self._name}\r\n\r\n".encode())
            while received := await reader.read(4096):
                writer.write(received)
            return False
        request = dict(zip(("method", "target", "version"), start.split(" "), strict=True))
        body = json.dumps({"app": self._app, "fields": fields, **request})
        head = [
            "HTTP/1.1 200 OK",
            f"X-Backend: {self._name}",
            f"Date: {formatdate(usegmt=True)}",
            "Content-Type: application/json",
            f"Content-Length: {len(body)}",
        ]
        if request["target"] == "/close":
            asyncio.get_running_loop().call_soon(self.stop)
        if request["target"] == "/login":
            head.append(f"Set-Cookie: JSESSIONID={secrets.token_hex(16)}; Path=/")
        writer.write("\r\n".join([*head, "", body]).encode())
        return fields.get("connection") != "close"

    async def _answer_calls(
        self, received: bytes, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        head = {":status": "200", "content-type": "application/grpc", "x-backend": self._name}
        message = len(self._app).to_bytes(5) + self._app.encode()
        connection = H2Connection(H2Configuration(client_side=False))
        connection.initiate_connection()
        while received:
            for event in connection.receive_data(received):
                if isinstance(event, StreamEnded):
                    connection.send_headers(event.stream_id, list(head.items()))
                    connection.send_data(event.stream_id, message)
                    connection.send_headers(
                        event.stream_id, [("grpc-status", "0")], end_stream=True
                    )
            writer.write(connection.data_to_send())
            received = await reader.read(4096)


class Kubelet:
    """Starts and stops pods as the API server says; they keep serving while it is away."""

    def __init__(self, api: httpx.AsyncClient, tasks: asyncio.TaskGroup) -> None:
        self._api = api
        self._tasks = tasks
        self._addresses = iter(POD_NETWORK.hosts())
        self._running: dict[str, Pod] = {}
        self._ending: set[str] = set()

    async def run(self) -> None:
        """Watch from version 0, which begins with the pods that exist.

        So would a watch without a version, but with etcd 3.4 that fails until a pod changes.
        """
        query = {"watch": "1", "resourceVersion": "0", "fieldSelector": f"spec.nodeName={MACHINE}"}
        while True:
            with contextlib.suppress(httpx.HTTPError):
                async with self._api.stream("GET", "/api/v1/pods", params=query) as events:
                    events.raise_for_status()
                    async for line in events.aiter_lines():
                        event = json.loads(line)
                        if event["type"] != "ERROR":
                            await self._follow(event["type"], event["object"])
            await asyncio.sleep(RETRY_S)

    async def _follow(self, change: str, pod: dict[str, Any]) -> None:
        metadata = pod["metadata"]
        uid = metadata["uid"]
        if change == "DELETED":
            self._stop(uid)
        elif "deletionTimestamp" in metadata:
            if uid not in self._ending:
                self._ending.add(uid)
                self._tasks.create_task(self._end(metadata))
        elif "podIP" not in pod["status"]:
            if uid not in self._running:
                self._running[uid] = Pod(metadata, str(next(self._addresses)))
                await self._running[uid].start()
            await self._report_ready(metadata, self._running[uid].address)

    async def _report_ready(self, metadata: dict[str, Any], address: str) -> None:
        status = {
            "phase": "Running",
            "podIP": address,
            "podIPs": [{"ip": address}],
            "conditions": [{"type": "Ready", "status": "True"}],
        }
        merge = {"Content-Type": "application/merge-patch+json"}
        path = f"{_path(metadata)}/status"
        (await self._api.patch(path, json={"status": status}, headers=merge)).raise_for_status()

    async def _end(self, metadata: dict[str, Any]) -> None:
        await asyncio.sleep(float(metadata["annotations"]["drain"]))
        self._stop(metadata["uid"])
        while True:
            with contextlib.suppress(httpx.HTTPError):
                await self._api.delete(_path(metadata), params={"gracePeriodSeconds": 0})
                return
            await asyncio.sleep(RETRY_S)

    def _stop(self, uid: str) -> None:
        if pod := self._running.pop(uid, None):
            pod.stop()


def _path(metadata: dict[str, Any]) -> str:
    return f"/api/v1/namespaces/{metadata['namespace']}/pods/{metadata['name']}"


async def main(url: str, token: str, ca_file: str) -> None:
    api = httpx.AsyncClient(
        base_url=url,
        verify=ssl.create_default_context(cafile=ca_file),
        headers={"Authorization": f"Bearer {token}"},
        timeout=None,
        trust_env=False,
    )
    async with api, asyncio.TaskGroup() as tasks:
        await Kubelet(api, tasks).run()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
