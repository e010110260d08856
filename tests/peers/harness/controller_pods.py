"""Stands in for the kubelet of the controller's own pods.

It starts the image's entry point with each pod's arguments, variables, volumes and
service account. The entry point then only holds the mounts, and meshlb is forked into them.
The pods share one network, so each listens at its own addresses instead of at all.
An image with a tag such as `release-0.10.0` has that release; any other has the checkout.
"""

import base64
import itertools
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.peers.harness.child import PYTHON, REPOSITORY, Child, wait_until
from tests.peers.harness.commands import command
from tests.peers.harness.history import RELEASES, with_bytecode
from tests.peers.harness.kubernetes import API_PORT, Cluster, Object
from tests.peers.harness.names import Hosts
from tests.peers.harness.recipes import put
from tests.peers.harness.visitors import Entrance

WITH_OWN_RUN = ("unshare", "--mount", "sh", "-c", 'mount --bind "$0" /run && exec "$@"')
IMAGE_COMMAND = ("meshlb", "run", "/run/meshlb/node.toml")

_numbers = itertools.count(1)


class Container(Child):
    """The process in a pod; like a real pod, it gets new addresses and empty volumes."""

    def __init__(self, cluster: Cluster, pod: Object) -> None:
        self.cluster, self.pod = cluster, pod
        (self._spec,) = pod["spec"]["containers"]
        name, self._namespace = pod["metadata"]["name"], pod["metadata"]["namespace"]
        number = next(_numbers)
        self.address, self.address6 = f"127.0.3.{number}", f"fd00:3::{number}"
        cluster.place.ip(f"address add {self.address6}/128 dev lo nodad")
        self.root = cluster.folder / f"{name}.{number}"
        self._mount_volumes()

        template = self.root / "etc/meshlb/node.toml"
        if template.exists():
            places = {"0.0.0.0:": "${NODE_ADDRESS}:", "[::]": f"[{self.address6}]"}
            places["/var/lib/meshlb"] = f"{self.root}/var/lib/meshlb"
            template.write_text(put(template.read_text(), places))
        fields = {"metadata.name": name, "status.podIP": self.address}
        env = {
            each["name"]: each.get("value") or fields[each["valueFrom"]["fieldRef"]["fieldPath"]]
            for each in self._spec.get("env", ())
        }
        env |= {"KUBERNETES_SERVICE_HOST": "127.0.0.1", "KUBERNETES_SERVICE_PORT": str(API_PORT)}
        env["TEMPLATE"] = str(template)

        argv = [*WITH_OWN_RUN, str(self.root / "run")]
        if subprocess.run([*argv, "true"]).returncode != 0:
            pytest.skip("no process can have a /run of its own")
        argv += ["sh", str(REPOSITORY / "docker/entrypoint.sh")]
        argv += ["sh", "-c", "echo prepared && exec sleep infinity"]
        self.sandbox = Child(
            f"{name} sandbox", argv, self.root / "sandbox.log", env, place=cluster.place
        )
        argv = [PYTHON, "-m", *self._spec.get("args", IMAGE_COMMAND)]
        super().__init__(name, argv, self.root / "log", env, place=cluster.place)
        if (tag := self._spec["image"].partition(":")[2]).startswith("release-"):
            self.cwd = with_bytecode(RELEASES[tag.removeprefix("release-")])

    def start(self) -> None:
        sandbox = self.sandbox
        if not sandbox.is_running:
            sandbox.start()
        wait_until(
            lambda: not sandbox.is_running or "prepared" in sandbox.output(), "the entry point runs"
        )
        assert sandbox.is_running, sandbox.output()
        self.mounts = f"/proc/{sandbox.pid}/ns/mnt"
        super().start()

    def port(self, name: str) -> int:
        (port,) = [each["containerPort"] for each in self._spec["ports"] if each["name"] == name]
        return int(port)

    def is_ready(self) -> bool:
        """Return the result of the pod's readiness probe."""
        assert self.is_running, self.output()
        probe = self._spec["readinessProbe"]["httpGet"]
        admin = Entrance(self.cluster.place, self.port(probe["port"]), 0, self.address)
        return admin.status(self.address, probe["path"]) == 200

    def meshlb(self, *words: str) -> subprocess.CompletedProcess[str]:
        """Run a command at this node, as `kubectl exec` does."""
        admin = f"--admin=http://{self.address}:{self.port('admin')}"
        token = f"--token-file={self.root}/run/secrets/meshlb/token"
        return command(*words, admin, token, place=self.cluster.place)

    def report(self, **status: object) -> None:
        name = f"{self._namespace}/{self.pod['metadata']['name']}"
        self.cluster.patch("Pod", name, {"status": status}, part="/status")

    def _mount_volumes(self) -> None:
        spec = self.pod["spec"]
        volumes = {each["name"]: each for each in spec.get("volumes", ())}
        for mount in self._spec.get("volumeMounts", ()):
            _write(self.root / mount["mountPath"][1:], self._files_of(volumes[mount["name"]]))
        account = {
            "token": self.cluster.new_token(f"{self._namespace}/{spec['serviceAccountName']}"),
            "ca.crt": self.cluster.ca_file.read_text(),
            "namespace": self._namespace,
        }
        _write(self.root / "run/secrets/kubernetes.io/serviceaccount", account)

    def _files_of(self, volume: Object) -> dict[str, str]:
        if "configMap" in volume:
            name = f"{self._namespace}/{volume['configMap']['name']}"
            return dict(self.cluster.get("ConfigMap", name)["data"])
        if "downwardAPI" in volume:
            annotations = self.pod["metadata"]["annotations"]
            fields = {f"metadata.annotations['{key}']": text for key, text in annotations.items()}
            items = volume["downwardAPI"]["items"]
            return {each["path"]: fields[each["fieldRef"]["fieldPath"]] for each in items}
        if "secret" in volume:
            return secret_of(self.cluster, f"{self._namespace}/{volume['secret']['secretName']}")
        assert "emptyDir" in volume, f"expected a volume that needs no storage class, got {volume}"
        return {}


class ControllerPods:
    """The pods of the StatefulSet NAMESPACE/NAME, behind the Service of the same name."""

    def __init__(self, cluster: Cluster, name: str) -> None:
        self._cluster, self._name = cluster, name
        self._namespace, self._app = name.split("/")
        self.containers: dict[str, Container] = {}
        """The containers that run, by the uid of their pod."""

    def run_jobs(self, count: int = 2) -> list[str]:
        """Run the waiting pods of the chart's Jobs to their end; return their output, sorted."""

        def waiting() -> list[Object]:
            return self._pods(f"{self._app}-keygen", fieldSelector="status.phase=Pending")

        wait_until(lambda: len(waiting()) == count, f"{count} pods of Jobs are admitted")
        outputs = []
        for pod in waiting():
            container = Container(self._cluster, pod)
            container.start()
            assert container.wait() == 0, container.output()
            container.report(phase="Succeeded")
            outputs.append(container.output().strip())
        return sorted(outputs)

    def roll_out(self, after_each_step: Callable[[], None] = lambda: None) -> None:
        """Stop and start containers as Kubernetes asks, until all pods are up to date."""
        while True:
            wait_until(lambda: self._is_done() or self._has_new_pods(), "the rollout goes on")
            if self._is_done():
                return
            pods = {pod["metadata"]["uid"]: pod for pod in self._pods(self._app)}
            for uid in self.containers.keys() - pods.keys():
                assert self.containers.pop(uid).terminate() == 0
                after_each_step()
            self._start({uid: pod for uid, pod in pods.items() if uid not in self.containers})
            after_each_step()

    def stop(self) -> None:
        while self.containers:
            assert self.containers.popitem()[1].terminate() == 0

    def entrances(self, *, ipv6: bool = False) -> list[Entrance]:
        """Return where the ports 80 and 443 of the Service lead."""
        spec = self._cluster.get("Service", self._name)["spec"]
        targets = {each["port"]: each["targetPort"] for each in spec["ports"]}
        return [
            Entrance(
                self._cluster.place,
                each.port(targets[80]),
                each.port(targets[443]),
                each.address6 if ipv6 else each.address,
            )
            for each in self.containers.values()
            if spec["selector"].items() <= each.pod["metadata"]["labels"].items()
        ]

    def _start(self, pods: dict[str, Object]) -> None:
        new = {uid: Container(self._cluster, pod) for uid, pod in pods.items()}
        self.containers |= new
        addresses = [each.address for each in self.containers.values()]
        for container in new.values():
            hosts = Hosts(container.root, container.pod["spec"]["subdomain"], addresses)
            hosts.show(container.sandbox)
            container.start()
        for container in new.values():
            wait_until(container.is_ready, f"{container.name} is ready")
            container.report(phase="Running", conditions=[{"type": "Ready", "status": "True"}])

    def _pods(self, app: str, **query: str) -> list[Object]:
        return self._cluster.items("Pod", self._namespace, labelSelector=f"app={app}", **query)

    def _has_new_pods(self) -> bool:
        uids = {pod["metadata"]["uid"] for pod in self._pods(self._app)}
        wanted = self._cluster.get("StatefulSet", self._name)["spec"]["replicas"]
        return len(uids) == wanted and uids != self.containers.keys()

    def _is_done(self) -> bool:
        whole = self._cluster.get("StatefulSet", self._name)
        status = whole["status"]
        revisions = [
            each.pod["metadata"]["labels"]["controller-revision-hash"]
            for each in self.containers.values()
        ]
        return bool(
            status.get("observedGeneration") == whole["metadata"]["generation"]
            and revisions == [status["updateRevision"]] * whole["spec"]["replicas"]
        )


def secret_of(cluster: Cluster, name: str) -> dict[str, str]:
    encoded = cluster.get("Secret", name)["data"]
    return {key: base64.b64decode(value).decode() for key, value in encoded.items()}


def _write(folder: Path, files: dict[str, str]) -> None:
    folder.mkdir(parents=True)
    for name, text in files.items():
        (folder / name).touch(mode=0o640)
        (folder / name).write_text(text)
