"""The container files, read as text: no Docker engine runs where the tests do.

What the image runs is tested in `tests/peers/packaging/test_entry_point.py`.
"""

import re
import shlex
import tomllib
from pathlib import Path
from typing import Any

import pytest
import yaml

ROOT = Path(__file__).parents[1]
DOCKER = ROOT / "docker"
NODES = ["lb-1", "lb-2", "lb-3"]


def instructions() -> list[tuple[str, str]]:
    """Instruction and argument of the Dockerfile, continued lines joined, comments left out."""
    text = re.sub(r"(?m)^\s*#.*\n", "", (DOCKER / "Dockerfile").read_text())
    lines = re.sub(r"\\\n\s*", " ", text).splitlines()
    return [(line.split(" ", 1)[0], line.split(" ", 1)[1].strip()) for line in lines if line]


@pytest.fixture
def compose() -> Any:
    return yaml.safe_load((DOCKER / "compose.yaml").read_text())


@pytest.fixture
def settings() -> dict[str, Any]:
    return tomllib.loads((DOCKER / "node.toml").read_text())


def test_the_image_is_built_from_a_pinned_base_and_runs_unprivileged() -> None:
    defaults = dict(argument.split("=") for name, argument in instructions() if name == "ARG")
    assert re.fullmatch(r"debian:\d+-slim", defaults["DEBIAN"])
    bases = [argument.partition(" AS ")[::2] for name, argument in instructions() if name == "FROM"]
    assert bases[-1] == ("${DEBIAN}", "")
    # `make image` has the package given, and Docker builds it.
    assert dict(map(reversed, bases))["package"] == "built"
    assert {base for base, _ in bases} == {"scratch", "${DEBIAN}", "${MICROMAMBA}", "built"}
    assert [argument for name, argument in instructions() if name == "USER"] == ["meshlb"]


def test_the_image_is_checked_by_the_command_line_and_stopped_by_sigterm() -> None:
    by_name = dict(instructions())
    assert by_name["HEALTHCHECK"].endswith('CMD ["meshlb", "status"]')
    assert by_name["STOPSIGNAL"] == "SIGTERM"
    # Exec form: a shell in between would swallow SIGTERM.
    assert by_name["ENTRYPOINT"] == '["entrypoint"]'
    assert (DOCKER / "entrypoint.sh").read_text().rstrip().endswith('exec "$@"')


def test_everything_that_the_image_copies_exists_and_is_not_ignored() -> None:
    kept = {
        line[1:] for line in (ROOT / ".dockerignore").read_text().splitlines() if line[:1] == "!"
    }
    for name, argument in instructions():
        # dist/ is only for `make image`, and `--from` copies out of another stage.
        if name == "COPY" and not argument.startswith(("dist/", "--from=")):
            for source in shlex.split(argument)[:-1]:
                assert (ROOT / source).exists(), source
                assert source.removeprefix("./") in kept


def test_every_instruction_is_one_that_docker_knows() -> None:
    known = {
        "ARG", "FROM", "WORKDIR", "ADD", "COPY", "RUN", "ENV", "USER", "VOLUME", "EXPOSE",
        "STOPSIGNAL", "HEALTHCHECK", "ENTRYPOINT", "CMD",
    }  # fmt: skip
    assert {name for name, _ in instructions()} <= known


def test_all_nodes_answer_to_the_name_by_which_they_look_for_each_other(
    compose: Any, settings: dict[str, Any]
) -> None:
    assert settings["cluster"]["join"] == ["dns:mesh:7946"]
    for node in NODES:
        assert compose["services"][node]["networks"]["mesh"]["aliases"] == ["mesh"]


def test_the_nodes_know_the_backends_by_the_addresses_that_compose_gives_them(
    compose: Any, settings: dict[str, Any]
) -> None:
    for backend in settings["pool"]["app"]["backend"]:
        service = compose["services"][backend["name"]]
        address = service["networks"]["mesh"]["ipv4_address"]
        assert backend["address"] == f"{address}:9000"
    assert set(compose["services"]) == {
        *NODES,
        *(backend["name"] for backend in settings["pool"]["app"]["backend"]),
    }


def test_nodes_keep_their_pins_on_volumes_and_have_no_other_powers(
    compose: Any, settings: dict[str, Any]
) -> None:
    for node in NODES:
        service = compose["services"][node]
        assert service["volumes"] == [f"{node}:{settings['node']['data_dir']}"]
        assert node in compose["volumes"]
        assert service["read_only"] is True
        assert service["cap_drop"] == ["ALL"]
        grace_s = int(service["stop_grace_period"].removesuffix("s"))
        assert grace_s > int(settings["node"]["shutdown_timeout"].removesuffix("s"))


def test_the_published_ports_reach_the_listener_and_only_from_this_machine(
    compose: Any, settings: dict[str, Any]
) -> None:
    listener = settings["listener"][0]["bind"].rpartition(":")[2]
    for node in NODES:
        (published,) = compose["services"][node]["ports"]
        assert re.fullmatch(rf"127\.0\.0\.1:\d+:{listener}", published)


def test_what_compose_gives_a_read_only_container_is_a_file(compose: Any) -> None:
    # Compose copies everything else into the container, and refuses that where it is read-only.
    for service in (compose["services"][node] for node in NODES):
        given = [
            *(compose["secrets"][name] for name in service["secrets"]),
            *(compose["configs"][each["source"]] for each in service["configs"]),
        ]
        assert [set(each) for each in given] == [{"file"}, {"file"}]


def test_the_secret_of_the_containers_is_never_committed(compose: Any) -> None:
    (secret,) = compose["secrets"].values()
    assert f"/docker/{secret['file']}" in (ROOT / ".gitignore").read_text().splitlines()


# Kubernetes --------------------------------------------------------------------------------


@pytest.fixture
def manifest() -> dict[tuple[str, str], Any]:
    """The objects of the manifest by kind and name."""
    objects = yaml.safe_load_all((DOCKER / "kubernetes.yaml").read_text())
    return {(each["kind"], each["metadata"]["name"]): each for each in objects}


def test_nodes_find_each_other_by_a_service_that_names_them_before_they_are_ready(
    manifest: dict[tuple[str, str], Any],
) -> None:
    settings = tomllib.loads(manifest["ConfigMap", "meshlb"]["data"]["node.toml"])
    (seeds,) = settings["cluster"]["join"]
    name, port = re.fullmatch(r"dns:(.+):(\d+)", seeds).groups()  # type: ignore[union-attr]  # else the test fails
    service, nodes = manifest["Service", name]["spec"], manifest["StatefulSet", "meshlb"]["spec"]
    assert service["clusterIP"] == "None"
    assert service["publishNotReadyAddresses"] is True
    assert service["selector"] == nodes["template"]["metadata"]["labels"]
    assert {each["port"] for each in service["ports"]} == {int(port)}
    assert nodes["serviceName"] == name


def test_the_page_of_common_jobs_has_the_stickiness_of_the_manifest(
    manifest: dict[tuple[str, str], Any],
) -> None:
    page = (ROOT / "docs" / "common-jobs.md").read_text()
    (sticky,) = re.findall(r"sticky = .*", manifest["ConfigMap", "meshlb"]["data"]["node.toml"])
    assert f"`{sticky}`" in page


def test_a_pod_gets_clients_once_it_is_ready_and_time_to_leave(
    manifest: dict[tuple[str, str], Any],
) -> None:
    settings = tomllib.loads(manifest["ConfigMap", "meshlb"]["data"]["node.toml"])
    pod = manifest["StatefulSet", "meshlb"]["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    ports = {each["name"]: each["containerPort"] for each in container["ports"]}
    assert container["readinessProbe"]["httpGet"] == {"path": "/readyz", "port": "admin"}
    assert settings["admin"]["bind"] == f"0.0.0.0:{ports['admin']}"
    assert settings["listener"][0]["bind"] == f"0.0.0.0:{ports['web']}"
    (web,) = manifest["Service", "meshlb"]["spec"]["ports"]
    assert web["targetPort"] == "web"
    # SIGTERM comes after the hook, and the grace period is for both.
    name, hook_s = container["lifecycle"]["preStop"]["exec"]["command"]
    leaves_s = int(settings["node"]["shutdown_timeout"].removesuffix("s"))
    assert name == "sleep"
    assert int(hook_s) > 0
    assert pod["terminationGracePeriodSeconds"] > int(hook_s) + leaves_s


def test_a_pod_s_secrets_are_for_its_group_alone(manifest: dict[tuple[str, str], Any]) -> None:
    pod = manifest["StatefulSet", "meshlb"]["spec"]["template"]["spec"]
    secrets = [volume["secret"] for volume in pod["volumes"] if "secret" in volume]
    assert [each["defaultMode"] for each in secrets] == [0o440] * 2
    assert pod["securityContext"]["fsGroup"] == pod["securityContext"]["runAsGroup"]


def test_what_the_configuration_names_is_mounted_into_the_pod(
    manifest: dict[tuple[str, str], Any],
) -> None:
    settings = tomllib.loads(manifest["ConfigMap", "meshlb"]["data"]["node.toml"])
    (container,) = manifest["StatefulSet", "meshlb"]["spec"]["template"]["spec"]["containers"]
    mounted = {each["mountPath"] for each in container["volumeMounts"]}
    named = {
        Path(settings["cluster"]["secrets_file"]).parent,
        Path(settings["admin"]["token_file"]).parent,
        Path(settings["admin"]["tls"]["issuer_file"]).parent,
        Path(settings["node"]["data_dir"]),
        Path("/etc/meshlb"),  # Where the entry point looks for the template,
        Path("/run/meshlb"),  # and where it writes the file.
    }
    assert {str(path) for path in named} <= mounted
