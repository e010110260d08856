"""The list of components that each package carries."""

import json
import subprocess
import sys
from pathlib import Path

SCRIPT = Path(__file__).parents[1] / "docker" / "components.py"


def install(folder: Path, name: str, version: str, licence: str, files: dict[str, str]) -> None:
    about = folder / f"{name}-{version}.dist-info"
    fields = f"Name: {name}\nVersion: {version}\n{licence}\n"
    record = "".join(f"{about.name}/{file},,\n" for file in files)
    for file, text in {**files, "METADATA": fields, "RECORD": record}.items():
        (about / file).parent.mkdir(parents=True, exist_ok=True)
        (about / file).write_text(text)


def test_the_list_has_each_library_with_its_licence_and_what_is_linked_into_it(
    tmp_path: Path,
) -> None:
    openssl = {"type": "library", "name": "openssl", "version": "3.5.0"}
    files = {"licenses/COPYING": "Use it.", "sboms/own.json": json.dumps({"components": [openssl]})}
    install(tmp_path, "meshlb", "1.0+g12", "License-Expression: MIT", {})
    install(tmp_path, "Some_Lib", "2.0", "Classifier: License :: OSI Approved :: BSD", files)
    command = [sys.executable, SCRIPT, tmp_path, "--licences", tmp_path / "texts"]

    document = json.loads(subprocess.check_output(command))

    assert document["metadata"]["component"]["purl"] == "pkg:pypi/meshlb@1.0%2Bg12"
    (library,) = document["components"]
    assert library["purl"] == "pkg:pypi/some-lib@2.0"
    assert library["components"] == [openssl]
    assert "some-lib, 2.0, BSD =====\n\nUse it." in (tmp_path / "texts").read_text()
