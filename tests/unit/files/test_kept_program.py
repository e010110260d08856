"""The copy of the program, in processes whose installed files are taken away."""

import re
import sysconfig
from pathlib import Path

from tests.unit.files.linked_program import PACKAGE, output_of


def sources_of_nodes() -> dict[str, str]:
    names = (path.relative_to(PACKAGE) for path in PACKAGE.rglob("*.py"))
    of_commands = ("cli/", "demo/", "testbed/", "migration/ingress/")
    return {str(n): (PACKAGE / n).read_text() for n in names if not str(n).startswith(of_commands)}


def test_all_that_a_node_may_import_comes_from_the_copy(tmp_path: Path) -> None:
    """If a library is missing, add it to `PACKAGES`."""
    sources = sources_of_nodes()
    modules = {"meshlb." + re.sub(r"(/__init__)?\.py$", "", n).replace("/", ".") for n in sources}
    late = r"^(?: +|lazy |)(?:from ([\w.]+) import|import ([\w.]+)(?:$|  #))"
    modules |= {a or b for a, b in re.findall(late, "\n".join(sources.values()), re.MULTILINE)}
    modules = {*modules, "isal.isal_zlib", "httpcore"} - {"meshlb.proxy._fast_path"}
    # Some libraries read the descriptions of packages, which every installation has.
    described = tmp_path / "described"
    described.mkdir()
    for each in Path(sysconfig.get_path("purelib")).glob("*.dist-info"):
        if each.name.startswith(("opentelemetry", "trio")):
            (described / each.name).symlink_to(each)
    program = f"""
kept_program.begin(), kept_program.complete(), uninstall()
sys.path.append({str(described)!r})
for name in {sorted(modules)}:
    importlib.import_module(name)
print(sys.modules["lupa.lua51"].__file__)
"""
    assert output_of(program, tmp_path).startswith("/proc/self/fd/")


def test_a_child_that_starts_before_the_copy_is_complete_uses_it_later(tmp_path: Path) -> None:
    library = tmp_path / "site" / "acme"
    library.mkdir(parents=True)
    (library / "__init__.py").touch()
    (library / "late.py").write_text("print('old')")
    (library / "child.py").write_text(
        "print(flush=True); input(); import acme.late, importlib.util\n"
        "print(importlib.util.find_spec('acme.added'))"
    )
    program = f"""
kept_program.begin()
python, kept = kept_program.child_python("-S")
child = subprocess.Popen(
    [*python, "-m", "acme.child"], pass_fds=kept, env=dict(PYTHONPATH=sys.argv[1]),
    stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True,
)
child.stdout.readline()
kept_program.complete()
for name in ("late", "added"):
    with open(f"{library}/{{name}}.py", "w") as file:
        file.write("print('newer')")
print(child.communicate("\\n")[0], flush=True)
subprocess.run([*python, sys.argv[1] + "/acme/late.py"], pass_fds=kept)
"""
    assert output_of(program, tmp_path, library.parent).split() == ["old", "None", "old"]


def test_modules_come_from_the_disk_if_the_copy_cannot_be_written(tmp_path: Path) -> None:
    program = """
import resource
resource.setrlimit(resource.RLIMIT_FSIZE, (1 << 20, 1 << 20))
kept_program.begin()
try:
    kept_program.complete()
except OSError:
    import idna
    print(type(idna.__loader__).__name__)
    descriptor = kept_imports.current_snapshot().descriptor
    assert os.fstat(descriptor).st_size < 1 << 16, "the room is given back"
"""
    assert output_of(program, tmp_path) == "SourceFileLoader\n"


OWN_WAYS = {
    "config/certificates/tls_policy.py": "it names a library that is loaded",
    "config/dns_command.py": "it only compares paths",
    "config/reference.py": "only commands use it",
    "files/kept_program.py": "it makes the copy",
    "fips_mode.py": "it starts the program again before anything is imported",
    "net/crash_cleanup.py": "it runs a text",
    "net/tls/openssl.py": "it names a library that is loaded",
    "node/supervision/signals.py": "it runs a text",
    "node/upgrade/new_program.py": "it runs a text, and starts the installed program",
    "redis/scripts/runner.py": "it gives a path to `child_python`",
    "store/integrity.py": "it gives a path to `child_python`",
    "version.py": "it runs at the start",
}


def test_no_other_module_reads_or_runs_installed_files() -> None:
    """Use `package_file` for data, and `child_python` for processes."""
    way = r"__file__|sys\.executable|importlib(\.| import )(resources|metadata)|pkgutil|getsource"
    assert {n for n, text in sources_of_nodes().items() if re.search(way, text)} == OWN_WAYS.keys()
