"""What operators see of a sick node, at real nodes with one bad cable between two of them."""

import json
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

from tests.fakes.servers import in_thread
from tests.peers.harness.child import wait_until
from tests.peers.harness.commands import meshlb
from tests.peers.harness.mesh import Mesh, Plan, new_secret
from tests.peers.harness.network import Network


def test_a_bad_cable_shows_in_commands_metrics_and_the_webhook(tmp_path: Path) -> None:
    posted: list[str] = []

    class Webhook(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            posted.append(json.loads(self.rfile.read(int(self.headers["Content-Length"])))["text"])
            self.send_response(204)
            self.end_headers()

    with Network() as network:
        *hosts, outside = (network.host() for _ in range(4))
        with outside.entered():
            server = HTTPServer(("", 80), Webhook)
        with in_thread(server):
            tables = f'[webhook]\nurl = "http://{outside.address}/"\ndelay = "1s"'
            mesh = Mesh(tmp_path, Plan(secret=new_secret(), tables=lambda _: tables), places=hosts)
            mesh.start()
            network.cut([hosts[1]], [hosts[2]])
            text = "The network between lb-2 and lb-3 is cut"
            wait_until(lambda: any(text in each for each in posted), "the finding is posted")
        healthy, _, sick = mesh.nodes
        wait_until(lambda: "lb-3" in healthy.status()["duties_given_up"], "lb-3 gives up duties")
        with healthy.place.entered():
            status, members, events = (
                " ".join(meshlb(healthy, command).stdout.split())
                for command in ("status", "members", "events")
            )
        assert "duties given up lb-3: slots" in status
        assert "lb-3 has given up duties: slots" in members
        assert "Member lb-3 gave up duties: slots" in events
        assert healthy.metric("meshlb_finding", kind="sick", text=text) == 1
        assert sick.metric("meshlb_duty_given_up", duty="slots") == 1
        assert sick.metric("meshlb_duty_moves_total", duty="slots") >= 1
        assert healthy.metric("meshlb_duty_given_up") == 0
