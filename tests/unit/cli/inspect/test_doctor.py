"""The commands for a node that is not well."""

import json
import tarfile
from ipaddress import ip_interface
from unittest.mock import patch

from meshlb.cli import own_node
from meshlb.cli.inspect.doctor import _redactor
from meshlb.net.addresses.interfaces import InterfaceAddress, Interfaces
from tests.unit.config.samples import MINIMAL

FIELDS = """
[[listener]]
name = "other"
bind = "127.0.0.1:2"
pool = "app"
headers = { set_request = { "X-Api-Key" = "hush-api" } }
typo = "hush-typo"
"""


def test_doctor_names_each_trouble_with_its_remedy(ask, invoke, tmp_path):
    config = tmp_path / "node.toml"
    config.write_text(MINIMAL)
    nobody = invoke("doctor", "--admin", "http://127.0.0.1:1", str(config))
    assert nobody.exit_code == 1
    assert nobody.stdout.startswith("no node answers: ")
    found = json.loads(ask("doctor", "--json", str(config)).stdout)["findings"]
    assert not any("no node answers" in each["trouble"] for each in found)


def test_doctor_advises_to_remove_a_permanent_address_from_the_list(ask, tmp_path):
    config = tmp_path / "node.toml"
    cluster = f'name = "c"\nbind = "127.0.0.1:7946"\nsecrets = ["{"A" * 43}="]'
    config.write_text(f'{MINIMAL}[cluster]\n{cluster}\naddresses = ["10.77.0.1/24"]\n')
    own = [InterfaceAddress(2, ip_interface("10.77.0.1/24"))]
    with patch.object(Interfaces, "addresses", return_value=own):
        found = json.loads(ask("doctor", "--json", str(config)).stdout)["findings"]
    about = [each["remedy"] for each in found if "will not float" in each["trouble"]]
    assert about == ["remove it from the list"], found


def test_doctor_includes_the_findings_of_the_node(ask, node, tmp_path):
    config = tmp_path / "node.toml"
    config.write_text(MINIMAL)
    node.disk_trouble, node.faults = "read-only file system", ("a typo",)
    node.backends_down = {"app": ("s1",)}
    said = ask("doctor", str(config)).stdout
    assert "The stick table cannot be saved: read-only file system" in said
    assert "The last reload failed: a typo" in said
    assert said.count("s1 of pool app is down") == 1


def test_doctor_asks_the_node_of_the_file(invoke, admin, tmp_path, monkeypatch):
    monkeypatch.delenv("MESHLB_ADMIN")
    monkeypatch.setattr(own_node, "find_own_node", lambda: None)
    config = tmp_path / "node.toml"
    config.write_text(f'{MINIMAL}[admin]\nbind = "{admin.removeprefix("http://")}"\n')
    found = json.loads(invoke("doctor", "--json", str(config)).stdout)["findings"]
    assert not any("no node answers" in each["trouble"] for each in found)
    missing = invoke("doctor", str(tmp_path / "elsewhere.toml"))
    assert (missing.exit_code, "there is no such file" in missing.stderr) == (2, True)


def test_a_report_has_no_secrets_and_is_written_once(ask, tmp_path):
    config, packed = tmp_path / "node.toml", tmp_path / "report.tar.gz"
    config.write_text(
        f'{MINIMAL}[cluster]\nname = "c"\nbind = "127.0.0.1:1"\nsecrets = ["hush"]\n{FIELDS}'
    )
    assert ask("report", "--output", str(packed), str(config)).exit_code == 0
    with tarfile.open(packed) as report:
        texts = {entry.name: report.extractfile(entry).read().decode() for entry in report}
    assert "hush" not in "".join(texts.values())
    assert "X-Api-Key" in texts["report/configuration.json"]
    assert json.loads(texts["report/pools.json"])["pools"]
    assert "meshlb_" in texts["report/metrics.txt"]
    again = ask("report", "--output", str(packed), str(config))
    assert (again.exit_code, again.stderr) == (2, f"meshlb: {packed}: File exists\n")


def test_secrets_are_redacted_from_the_log_as_well():
    hide = _redactor({"hush-api"})
    before = r"""{"changes": ["listener.web.headers.set_request: (('A', 'hush'),) \u2192 ()"]}"""
    assert hide(before) == '{"changes": ["listener.web.headers.set_request: changed"]}'
    assert hide("GET http://me:hush@app/x?key=hush&rd={path} hush-api") == (
        "GET http://…@app/x?key=…&rd={path} (left out)"
    )
