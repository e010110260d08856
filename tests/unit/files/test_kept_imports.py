import shutil
from pathlib import Path

from meshlb.admin import dashboard
from meshlb.files import kept_program
from meshlb.files.kept_imports import package_file
from tests.unit.files.linked_program import output_of


def test_a_process_without_a_copy_reads_the_installed_file() -> None:
    assert b"<body>" in package_file(dashboard.__name__, "page.html")


def test_the_bytecode_of_a_newer_installation_is_not_loaded(tmp_path: Path) -> None:
    library = tmp_path / "site" / "acme"
    library.mkdir(parents=True)
    (library / "__init__.py").touch()
    (library / "late.py").write_text("print('old')")
    program = f"""
import pathlib, py_compile
kept_program.begin(), kept_program.complete()
late = pathlib.Path({str(library / "late.py")!r})
late.write_text("print('newer')")
py_compile.compile(late, invalidation_mode=py_compile.PycInvalidationMode.UNCHECKED_HASH)
import acme.late
"""
    assert output_of(program, tmp_path, library.parent) == "old\n"


def test_no_copy_is_used_if_the_program_is_replaced_while_it_is_copied(tmp_path: Path) -> None:
    (site := tmp_path / "site").mkdir()
    shutil.copy(kept_program.__file__, site / "replaced.py")
    program = """
import replaced
replaced.begin()
os.utime(replaced.__file__)
try:
    replaced.complete()
except OSError as error:
    print(error.strerror, kept_imports.current_snapshot().is_complete())
"""
    assert output_of(program, tmp_path, site) == "they were replaced while the node started False\n"
