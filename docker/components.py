"""Prints the components of a package as CycloneDX 1.6, and collects the texts of their licences.

It reads what is really installed, not the lock file. It uses only the standard library, because it
also runs inside the image.
"""

import argparse
import json
import platform
import re
import subprocess
import uuid
from collections.abc import Iterator
from datetime import UTC, datetime
from importlib.metadata import Distribution, distributions
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote

Component = dict[str, Any]
Licensed = tuple[Component, list[Path]]
"""A component, and the files with its licence."""

LICENCE_FILE: Final = re.compile(r"\.dist-info/(licen[cs]e|copying|notice)", re.IGNORECASE)


def component(name: str, version: str, kind: str, licence: str = "", query: str = "") -> Component:
    """Describe a library; `kind` and `query` are parts of its package URL."""
    url = f"pkg:{kind}/{quote(name)}@{quote(version, safe=':')}{query}"
    described = {"type": "library", "bom-ref": url, "name": name, "version": version, "purl": url}
    return {**described, "licenses": [{"license": {"name": licence}}]} if licence else described


def python_packages(folder: Path) -> Iterator[Licensed]:
    """Yield the packages that pip has installed in a folder."""
    for package in distributions(path=[str(folder)]):
        name = re.sub(r"[-_.]+", "-", package.name).lower()
        found = component(name, package.version, "pypi", _licence_of(package))
        files = [folder / file for file in package.files or ()]
        if linked := [each for file in files for each in _linked_libraries(file)]:
            found["components"] = list({json.dumps(each): each for each in linked}.values())
        yield found, [file for file in files if LICENCE_FILE.search(str(file))]


def _licence_of(package: Distribution) -> str:
    fields = package.metadata
    classified = [
        each.rpartition(" :: ")[2]
        for each in fields.get_all("Classifier", [])
        if each.startswith("License ::")
    ]
    # The field `License` may hold the whole text.
    first_line = fields.get("License", "").strip().partition("\n")[0]
    return fields.get("License-Expression") or ", ".join(classified) or first_line


def _linked_libraries(file: Path) -> Iterator[Component]:
    """Yield what a wheel declares to contain, such as its own OpenSSL (PEP 770)."""
    if file.match("*.dist-info/sboms/*.json"):
        for each in json.loads(file.read_bytes()).get("components", ()):
            keys = ("type", "name", "version", "purl", "cpe", "licenses")
            yield {key: each[key] for key in keys if key in each}


def conda_packages(prefix: Path) -> Iterator[Licensed]:
    """Yield the packages of a conda environment of which any file is left."""
    for path in prefix.glob("conda-meta/*.json"):
        record = json.loads(path.read_bytes())
        if any((prefix / file).is_file() for file in record["files"]):
            query = f"?build={record['build']}&channel=conda-forge&subdir={record['subdir']}"
            found = component(record["name"], record["version"], "conda", record["license"], query)
            found["hashes"] = [{"alg": "SHA-256", "content": record["sha256"]}]
            unpacked = Path(record["extracted_package_dir"])
            texts = [file for file in unpacked.glob("*/licenses/**/*") if file.is_file()]
            if record["license"].startswith("GPL-3.0"):  # GCC's libraries have only the exception.
                texts.append(Path("/usr/share/common-licenses/GPL-3"))
            yield found, texts


def debian_packages() -> Iterator[Licensed]:
    """Yield this system's packages, whose licences are in /usr/share/doc."""
    release = platform.freedesktop_os_release()["VERSION_ID"]
    command = ["dpkg-query", "--show", "--showformat=${Package} ${Version} ${Architecture}\n"]
    for line in subprocess.check_output(command, text=True).splitlines():
        name, version, architecture = line.split(" ")
        if name != "meshlb":
            query = f"?arch={architecture}&distro=debian-{release}"
            yield component(name, version, "deb/debian", query=query), []


def licence_texts(found: list[Licensed]) -> Iterator[str]:
    """Yield a heading for each component, and its texts."""
    for each, files in found:
        names = [licence["license"]["name"] for licence in each.get("licenses", ())]
        yield f"===== {', '.join([each['name'], each['version'], *names])} ====="
        if not files:
            yield "Its package includes no licence text."
        yield from (file.read_text("utf-8", "replace") for file in sorted(files))


def listed_components(path: Path) -> Iterator[Licensed]:
    """Yield the components of a list that this script has printed, including meshlb."""
    document = json.loads(path.read_bytes())
    for each in (document["metadata"]["component"], *document["components"]):
        yield each, []


def main() -> None:
    """Print the list."""
    parser = argparse.ArgumentParser(description=__doc__)
    source = parser.add_mutually_exclusive_group(required=True)
    source.add_argument("packages", type=Path, nargs="?", help="the folder that has meshlb")
    source.add_argument("--add-debian-to", type=Path, help="add this system's packages to a list")
    parser.add_argument("--conda", type=Path, help="also list this conda environment")
    parser.add_argument("--licences", type=Path, help="write the licence texts to this file")
    options = parser.parse_args()
    if options.add_debian_to:
        found = [*listed_components(options.add_debian_to), *debian_packages()]
    else:
        found = list(python_packages(options.packages))
    found += conda_packages(options.conda) if options.conda else ()
    found.sort(key=lambda each: each[0]["purl"])
    meshlb = next((each for each, _ in found if each["name"] == "meshlb"), None)
    if meshlb is None:
        parser.error(f"meshlb is not installed in {options.packages}")
    others = [each for each, _ in found if each is not meshlb]
    document = {
        "bomFormat": "CycloneDX",
        "specVersion": "1.6",
        "serialNumber": uuid.uuid4().urn,
        "version": 1,
        "metadata": {
            "timestamp": datetime.now(UTC).isoformat(timespec="seconds"),
            "component": {**meshlb, "type": "application"},
        },
        "components": others,
        "dependencies": [{"ref": meshlb["purl"], "dependsOn": [each["purl"] for each in others]}],
    }
    print(json.dumps(document, indent=1))
    if options.licences:
        options.licences.write_text("\n\n".join(licence_texts(found)), "utf-8")


if __name__ == "__main__":
    main()
