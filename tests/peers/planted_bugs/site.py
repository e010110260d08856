"""Three nodes on their own network. The first has all features, and runs the program's copy."""

import base64
import hashlib
from contextlib import ExitStack
from pathlib import Path

from tests.fakes.certificates import DAY, Authority
from tests.fakes.name_server import NameServer
from tests.peers.harness.authority import Pebble
from tests.peers.harness.loaded import Loader
from tests.peers.harness.mesh import Node, new_secret
from tests.peers.harness.network import Network
from tests.peers.planted_bugs.program import Program
from tests.peers.planted_bugs.services import HTTP_PORT, OTHER_PORT, TLS_PORT, Services
from tests.peers.planted_bugs.switches import VARIABLE, open_switches

TOKEN, PASSWORD = "t" * 40, "p" * 40
FLOATING = [f"10.77.0.{number}" for number in (101, 102, 103)]
CERTIFICATE_S = 15
"""The lifetime of a certificate from ACME, so that the node keeps renewing it."""

EVERY_NODE = """
[node]
name = "{node.name}"
data_dir = "state"
watch_certificates = true
workers = {workers}
[cluster]
name = "bugs"
bind = "{node.cluster_address}"
join = {seeds}
secrets_file = "../secret"
addresses = {addresses}
on_sickness = "report"  # A busy machine must not change the result.
[admin]
bind = "0.0.0.0:7900"
token_file = "../token"
[redis]
bind = "0.0.0.0:6379"
password_file = "../password"
[dns]
bind = ["0.0.0.0:53"]
names = ["www.shop.test"]
nameservers = ["lb-1.shop.test"]
[[listener]]
name = "plain"
bind = "0.0.0.0:81"
pool = "app"
[pool.app]
balance = "round-robin"
sticky = [{{ by = "header", name = "X-Session" }}, {{ by = "cookie" }}]
health = {{ path = "/health", interval = "5s", rise = 1 }}
backend = [{{ name = "s1", address = "{origin}" }}, {{ name = "s2", address = "{other}" }}]
"""

FIRST_NODE = """
[webhook]
url = "http://{origin}/hook"
heartbeat = "3s"
[kubernetes]
api = "https://localhost:{tls_port}"
token_file = "../kubernetes-token"
ca_file = "{ca}"
ingress_class = "nginx"
status_addresses = ["{node.place.address}"]
[[listener]]
name = "web"
bind = "0.0.0.0:80"
max_connections = {limit}
access_log = "access.log"
tracing = {{ endpoint = "http://{origin}", sample = "100%" }}
routes = [
    {{ path = "/lan", not_from = ["10.1.0.0/16"], refuse = 403 }},
    {{ path = "/password", pool = "app", users_file = "../users" }},
    {{ path = "/staff", pool = "app", auth = {{ pool = "found", path = "/auth" }} }},
    {{ path = "/files", files = "../site" }},
    {{ path = "/buffered", pool = "app", buffer_requests = true, buffer_responses = true }},
    {{ path = "/secure", pool = "secure", limit = {{ requests = 1000, per = "1m" }} }},
    {{ path = "/pods", pool = "pods" }},
    {{ pool = "app" }},
]
[[listener]]
name = "tls"
bind = "0.0.0.0:443"
http2 = true
tls = {{ cert = "{files.cert}", key = "{files.key}" }}
routes = [{{ path = "/password", pool = "app", users_file = "../users" }}, {{ pool = "app" }}]
[[listener]]
name = "mutual"
bind = "0.0.0.0:444"
tls = {{ cert = "{files.cert}", key = "{files.key}", client_ca = "{ca}" }}
pool = "app"
[[listener]]
name = "acme"
bind = "0.0.0.0:445"
pool = "app"
[listener.tls.acme]
names = ["shop.test"]
directory = "{pebble.directory}"
ca_file = "{pebble.ca}"
accept_terms = true
[[listener]]
name = "ingress"
bind = "0.0.0.0:8080"
ingress = true
[[listener]]
name = "tcp"
bind = "0.0.0.0:1883"
protocol = "tcp"
pool = "found"
[[listener]]
name = "udp"
bind = "0.0.0.0:1812"
protocol = "udp"
timeouts = {{ idle = "2s" }}
pool = "udp"
[[listener]]
name = "forward"
bind = "0.0.0.0:3128"
protocol = "forward"
allow = ["{origin}"]
[pool.found]
discover = "dns:app.test:{http_port}"
resolvers = ["{resolver}"]
[pool.pods]
discover = "k8s:shop/app:http"
[pool.secure]
tls = {{ ca = "{ca}", server_name = "shop.test" }}
connect_timeout = "{limit}s"
backend = [{{ name = "s1", address = "localhost:{tls_port}" }}]
[pool.udp]
health = {{ protocol = "udp" }}
backend = [{{ name = "s1", address = "{origin}" }}]
"""


class PlantedNode(Node):
    """A node that is forked from a loaded copy of the program, so that a restart is cheap."""

    loader: Loader

    def _loader(self) -> Loader:
        return self.loader


class BuggySite:
    """The cluster and its services. The calling thread is on their network until `stack` ends."""

    def __init__(self, folder: Path, program: Program, workers: int, stack: ExitStack) -> None:
        network = stack.enter_context(Network())
        self._workers, self._edition, self._folder = workers, 0, folder
        self.node = PlantedNode("lb-1", folder / "lb-1", place=network.host())
        self.peers = [Node(name, folder / name, place=network.host()) for name in ("lb-2", "lb-3")]
        stack.enter_context((outside := network.host()).entered())
        self._write_files()
        self.switches = stack.enter_context(open_switches(path := str(folder / "switches")))
        env = {VARIABLE: path, "PYTHONPATH": str(program.folder), "PYTHONDONTWRITEBYTECODE": ""}
        self.node.loader = Loader(program.folder, env)
        stack.callback(self.node.loader.close)
        self.services = Services(outside.address, self.node.place, self.files, stack)
        self._names = NameServer(outside.address)
        self._names.records["app.test", "A"] = [outside.address]
        stack.callback(self._names.close)
        with self.node.place.entered():
            self._pebble = Pebble(folder / "acme", ["127.0.0.1"], PEBBLE_VA_ALWAYS_VALID="1")
            stack.callback(self._pebble.names.close)
            stack.callback(self._pebble.kill)
            self._pebble.settings["certificateValidityPeriod"] = CERTIFICATE_S
            self._pebble.start()
        for node in (self.node, *self.peers):
            node.folder.mkdir()
            self._write_config(node)
            node.start()
            stack.callback(node.kill)

    def _write_files(self) -> None:
        (self._folder / "site" / "files").mkdir(parents=True)
        (self._folder / "site" / "files" / "page").write_text("served " * 30_000)
        self._authority = Authority(self._folder)
        self.files = self._authority.sign("shop", names=("shop.test", "localhost"), ends=90 * DAY)
        self.files.key.chmod(0o600)
        digest = base64.b64encode(hashlib.sha1(PASSWORD.encode()).digest()).decode()
        secrets = {"secret": new_secret(), "token": TOKEN, "password": PASSWORD}
        secrets |= {"kubernetes-token": "k" * 40, "users": f"ann:{{SHA}}{digest}\n"}
        for name, text in secrets.items():
            (self._folder / name).touch(mode=0o600)
            (self._folder / name).write_text(text)

    def _write_config(self, node: Node) -> None:
        host, is_first = self.services.host, node is self.node
        text = (EVERY_NODE + FIRST_NODE * is_first).format(
            node=node,
            workers=self._workers * is_first,
            seeds=[each.cluster_address for each in (self.node, *self.peers)],
            addresses=[f"{each}/24" for each in FLOATING],
            origin=f"{host}:{HTTP_PORT}",
            other=f"{host}:{OTHER_PORT}",
            resolver=f"{host}:{self._names.port}",
            http_port=HTTP_PORT,
            tls_port=TLS_PORT,
            ca=self._authority.ca,
            files=self.files,
            pebble=self._pebble,
            limit=50 + self._edition % 10,
        )
        (draft := node.config.with_suffix(".new")).write_text(text)
        draft.replace(node.config)

    def edit_config(self) -> None:
        """Change a listener and a pool of the first node, so that a reload has work to do."""
        self._edition += 1
        self._write_config(self.node)
