"""What counts as trouble on a node's machine."""

import os
import socket
import ssl
import sys
from pathlib import Path

import pytest

from meshlb import native
from meshlb.cli.inspect import diagnosis
from meshlb.config.loader import parse
from meshlb.monitoring.decoded_views import decode, decode_each
from meshlb.net.tls import openssl
from meshlb.views import KeyView, MemberView, StatusView
from meshlb.wire.seal import key_id_of
from tests.fakes.certificates import DAY, Authority

LISTENER = '[[listener]]\nname = "web"\nbind = "127.0.0.1:1"\npool = "app"\n'
POOL = '[[pool.app.backend]]\nname = "s1"\naddress = "127.0.0.1:2"\n'


def troubles(found) -> list[str]:
    return [each.text for each in found]


@pytest.mark.parametrize(("allowed", "count"), [("1024", 1), ("1048576", 0), ("unlimited", 0)])
def test_the_limit_of_open_files_is_that_of_the_running_node(tmp_path, allowed, count):
    (tmp_path / "7").mkdir()
    (tmp_path / "7/limits").write_text(f"Limit Soft Hard\nMax open files 1024 {allowed} files\n")
    found = list(
        diagnosis.check_open_file_limit(parse(LISTENER + POOL, directory=Path("/")), 7, tmp_path)
    )
    assert len(found) == count


def test_a_certificate_is_judged_without_a_node_and_named_once_with_one(tmp_path):
    files = Authority(tmp_path).sign("localhost", begins=-99 * DAY)
    tls = f'tls = {{ cert = "{files.cert}", key = "{files.key}" }}\n'
    settings = parse(LISTENER + tls + POOL, directory=tmp_path)
    alone = list(diagnosis.check_monitoring_rules(settings, diagnosis.NodeResponses()))
    assert f"The certificate {files.cert} expires soon" in troubles(alone)
    assert (
        list(diagnosis.check_monitoring_rules(settings, diagnosis.NodeResponses(findings=alone)))
        == []
    )


@pytest.mark.parametrize(
    ("kind", "word"), [("tmpfs", "in memory"), ("nfs4", "network file system")]
)
def test_a_data_dir_in_memory_or_on_a_network_file_system_is_reported(tmp_path, kind, word):
    mounts = tmp_path / "mounts"
    mounts.write_text(f"a / ext4 rw 0 0\nb {tmp_path} {kind} rw 0 0\nc /proc proc rw 0 0\n")
    assert any(word in each for each in troubles(diagnosis.check_disk(tmp_path / "data", mounts)))


def test_a_data_dir_that_cannot_be_examined_is_judged_by_its_parent(tmp_path):
    # Unlike a folder without permissions, this name is refused to root too.
    mounts = tmp_path / "mounts"
    mounts.write_text(f"b {tmp_path} tmpfs rw 0 0\n")
    found = troubles(diagnosis.check_disk(tmp_path / ("x" * 300), mounts))
    assert any("in memory" in each for each in found)


def test_a_symlink_has_the_file_system_of_its_target(tmp_path):
    mounts = tmp_path / "mounts"
    mounts.write_text("a / ext4 rw 0 0\nb /shared nfs4 rw 0 0\n")
    (tmp_path / "data").symlink_to("/shared/meshlb")
    assert diagnosis.file_system_type(tmp_path / "data", mounts) == "nfs4"


def test_a_mount_point_may_have_spaces_and_any_letters(tmp_path):
    mounts = tmp_path / "mounts"
    mounts.write_bytes("a / ext4 rw 0 0\nb /schöne\\040Daten tmpfs rw 0 0\n".encode())
    assert diagnosis.file_system_type(Path("/schöne Daten/meshlb"), mounts) == "tmpfs"


def test_a_member_that_cannot_be_reached_is_named(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as there, socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))
        here, gone = (f"127.0.0.1:{sock.getsockname()[1]}" for sock in (there, silent))
        text = f'''[cluster]
name = "c"
bind = "127.0.0.1:7946"
join = ["127.0.0.1:7946", "{here}", "{gone}"]
secrets = ["{"A" * 43}="]
'''
        found = diagnosis.members(parse(text, directory=Path("/")))
        assert [gone in each for each in troubles(found)] == [True]


@pytest.mark.parametrize(
    ("hosts", "expected"),
    [
        (["127.0.0.1", "127.0.0.2"], ["no member can be reached at 127.0.0.2:"]),
        (["127.0.0.1", "::1"], []),
        (["::1"], ["the name has no IPv4 address"]),
        ([], ["the name has no IPv4 address"]),
    ],
)
def test_the_other_members_behind_a_dns_name_are_checked(monkeypatch, hosts, expected):
    def getaddrinfo(name, *arguments, **options):
        answers = {"lb.test": hosts, "127.0.0.2": ["127.0.0.2"]}.get(name)
        if not answers:
            raise socket.gaierror
        return [info for host in answers for info in look_up(host, *arguments, **options)]

    look_up = socket.getaddrinfo
    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    with socket.socket() as silent:
        silent.bind(("127.0.0.2", 0))
        port = silent.getsockname()[1]
        text = f'''[cluster]
name = "c"
bind = "127.0.0.1:{port}"
join = ["dns:lb.test:{port}"]
secrets = ["{"A" * 43}="]
'''
        found = troubles(diagnosis.members(parse(text, directory=Path("/"))))
    assert len(found) == len(expected)
    assert all(part in trouble for part, trouble in zip(expected, found, strict=True))


def member(name: str, ahead_s: float | None, state: str = "alive") -> MemberView:
    return decode(MemberView, {"name": name, "state": state, "clock_ahead_s": ahead_s})


def clocks(members) -> list[str]:
    settings = parse(LISTENER + POOL, directory=Path("/"))
    found = diagnosis.check_monitoring_rules(settings, diagnosis.NodeResponses(members=members))
    return [each.detail.partition(";")[0] for each in found if each.kind == "clocks"]


def test_a_member_whose_clock_is_wrong_is_named():
    others = [member("lb-1", 0.0), member("lb-3", 0.2), member("old", None), member("x", 9, "dead")]
    assert clocks([*others, member("lb-2", 41.0)]) == [
        "the clock of lb-2 is 41 s ahead of the others"
    ]
    assert clocks([member("lb-1", 0.0), *(member(n, 60) for n in "ab")]) == [
        "the clock of lb-1 is 60 s behind the others"
    ]
    assert clocks([*others, member("lb-2", 0.9)]) == []
    assert clocks([member("lb-1", 0.0), member("lb-2", -30.0)]) == [
        "the clocks of lb-1 and lb-2 differ by 30 s"
    ]
    assert clocks([member("lb-1", 0.0)]) == []


def test_a_file_whose_secret_was_rotated_away_is_named(tmp_path):
    text = f'[cluster]\nname = "c"\nbind = "127.0.0.1:1"\nsecrets = ["{"A" * 43}="]\n'
    settings, config = parse(text, directory=tmp_path), tmp_path / "node.toml"
    own = {"id": key_id_of(bytes(32)).hex(), "sealing": True}
    assert troubles(diagnosis.check_rotated_secret(settings, config, [decode(KeyView, own)])) == []
    later = [{**own, "sealing": False}, {"id": "00000000", "sealing": True}]
    (found,) = troubles(
        diagnosis.check_rotated_secret(settings, config, decode_each(KeyView, later))
    )
    assert str(config) in found


def test_a_missing_compiled_part_is_reported_with_install_instructions(monkeypatch):
    monkeypatch.setitem(sys.modules, "meshlb.proxy._fast_path", None)  # Python finds no module.
    (finding,) = diagnosis.check_c_extension(decode(StatusView, {}))
    assert "the compiled part is not installed" in finding.text
    assert "apt install gcc libc6-dev" in finding.detail


@pytest.mark.skipif(not native.is_compiled(), reason="needs the compiled part")
def test_a_node_that_does_not_use_the_installed_compiled_part_is_reported():
    assert not troubles(diagnosis.check_c_extension(decode(StatusView, {"compiled": True})))
    (trouble,) = troubles(diagnosis.check_c_extension(decode(StatusView, {"compiled": False})))
    assert "the node does not use the compiled part" in trouble


HIDDEN = decode(
    StatusView, {"openssl": {"available": False, "reason": "undefined symbol: SSL_version"}}
)
TO_BACKENDS = "[pool.app]\ntls = { verify = false }\n" + POOL


def test_hidden_openssl_of_the_node_is_reported_only_where_tls_is_used():
    assert not troubles(
        diagnosis.check_openssl_access(parse(LISTENER + POOL, directory=Path()), HIDDEN)
    )
    settings = parse(LISTENER + TO_BACKENDS, directory=Path())
    (finding,) = diagnosis.check_openssl_access(settings, HIDDEN)
    assert "the node's Python hides OpenSSL's functions" in finding.text
    assert "undefined symbol" in finding.text
    assert "linked dynamically with OpenSSL 3" in finding.detail


def test_the_python_of_the_command_is_examined_only_if_the_node_does_not_tell(monkeypatch):
    monkeypatch.setattr(ssl, "OPENSSL_VERSION_INFO", (1, 1, 1))
    settings = parse(LISTENER + TO_BACKENDS, directory=Path())
    available = decode(StatusView, {"openssl": {"available": True, "reason": ""}})
    openssl.why_unavailable.cache_clear()
    try:
        assert not troubles(diagnosis.check_openssl_access(settings, available))
        (trouble,) = troubles(
            diagnosis.check_openssl_access(settings, decode(StatusView, {"version": "0.2.0"}))
        )
    finally:
        openssl.why_unavailable.cache_clear()
    assert f"this Python ({sys.executable})" in trouble


def test_a_missing_compressor_is_reported_only_where_responses_are_compressed(monkeypatch):
    monkeypatch.setitem(sys.modules, "isal", None)
    assert not troubles(
        diagnosis.check_compression_libraries(parse(LISTENER + POOL, directory=Path("/")))
    )
    compressing = parse(f"{LISTENER}compress = true\n{POOL}", directory=Path("/"))
    (finding,) = diagnosis.check_compression_libraries(compressing)
    assert "pip install isal" in finding.detail


def muted(kind: str, node: str = "a") -> dict[str, object]:
    finding = {"severity": "error", "kind": kind, "text": "x", "detail": "", "nodes": [node]}
    return {"muted": [finding | {"about": {"pool": "app"}}]}


@pytest.mark.parametrize(
    ("status", "count"),
    [
        (muted("backends_down") | {"backends_down": {"app": ["s1"]}}, 1),
        (muted("not_served") | {"unserved_pools": {"app": "No backend is up"}}, 1),
        (muted("majority"), 1),
        (muted("limits_reached"), 1),
        (muted("limits_reached", "b"), 0),
        (muted("reload_failed"), 0),
        ({"unserved": ["No route matches"]}, 1),
        ({"backends_down": {"app": ["drained"]}}, 1),
    ],
)
def test_faults_without_an_alarm_count_as_in_release_0_4(status, count):
    answers = diagnosis.NodeResponses(decode(StatusView, {"node": "a", **status}))
    assert len(list(diagnosis.findings_from_node(answers))) == count


@pytest.mark.parametrize(("free", "is_reported"), [(4, True), (6, False)])
def test_a_large_disk_needs_a_twentieth_free(tmp_path, monkeypatch, free, is_reported):
    settings = parse(f'[node]\ndata_dir = "data"\n{LISTENER}{POOL}', directory=tmp_path)
    disk = os.statvfs_result((1 << 30, 1 << 30, 100, free, free, 9, 9, 9, 0, 255))
    monkeypatch.setattr(os, "statvfs", lambda _: disk)
    found = troubles(diagnosis.check_monitoring_rules(settings, diagnosis.NodeResponses()))
    assert ("bytes of the disk" in str(found)) == is_reported
