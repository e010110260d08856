"""The id that a POST returns through one node leads to its server through another."""

from contextlib import ExitStack
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import SimpleNamespace

import httpx

from tests.fakes.servers import in_thread
from tests.peers.conftest import StartMesh
from tests.peers.harness.child import wait_until
from tests.peers.harness.place import LOOPBACK

RULE = '{ by = "url-path", regex = "^/jobs/([^/]+)", learn = "id" }'


class Jobs(BaseHTTPRequestHandler):
    """Returns the body of each request, and its own port."""

    def respond(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.send_response_only(200)
        self.send_header("X-Server", str(self.server.server_port))
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    do_GET = do_POST = respond  # noqa: N815 - the base class looks for these names


def test_follow_ups_at_another_node_reach_the_issuer(start_mesh: StartMesh) -> None:
    with ExitStack() as stack, httpx.Client(timeout=30, trust_env=False) as client:
        backends = []
        for name in ("s1", "s2", "s3"):
            server = stack.enter_context(in_thread(ThreadingHTTPServer(("127.0.0.1", 0), Jobs)))
            backends.append(SimpleNamespace(name=name, place=LOOPBACK, port=server.server_port))
        mesh = start_mesh(backends=backends, sticky=[RULE], size=2, workers=2)
        here, there = (f"http://127.0.0.1:{port}/jobs" for port in mesh.ports)
        node = mesh.nodes[0]

        assert len({client.get(f"{here}/early").headers["X-Server"] for _ in range(6)}) == 3
        assert node.pins() == {}
        for job, url in [("early", here), *((f"job-{n}", there) for n in range(30))]:
            issuer = client.post(here, json={"id": job}).headers["X-Server"]
            assert [client.get(f"{url}/{job}").headers["X-Server"] for _ in "12"] == [issuer] * 2

        for _ in backends:
            client.post(here, json={"id": "job-0"})
        wait_until(lambda: "duplicate_ids" in str(node.status()), "the second issuer is reported")
        # Workers report their counts periodically, so the finding may come after only one of them.
        wait_until(
            lambda: node.metric("meshlb_learned_ids_total", pool="app", outcome="duplicate") == 2,
            "both other issuers are counted",
        )
