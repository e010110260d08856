"""Runs the image's entry point without a container."""

from pathlib import Path

from tests.peers.harness.child import PYTHON, REPOSITORY, Child

DOCKER = REPOSITORY / "docker"


def container(name: str, address: str, folder: Path) -> Child:
    """What the image runs, before a template in `folder`."""
    config = str(folder / f"{name}.toml")
    return Child(
        name,
        ["sh", str(DOCKER / "entrypoint.sh"), PYTHON, "-m", "meshlb", "run", config],
        folder / f"{name}.log",
        env={
            "TEMPLATE": str(folder / "template.toml"),
            "CONFIG": config,
            "NODE_NAME": name,
            "NODE_ADDRESS": address,
        },
    )
