"""Builds the native part of the data plane, `meshlb/proxy/native`, wherever that is possible.

Without a C compiler or the headers of Python the installation goes on, and meshlb is plain Python:
it does the same, at a higher cost. `meshlb --version` says which one it is. `MESHLB_NATIVE=0`
leaves the native part out. `MESHLB_NATIVE=1` ends the build where that part cannot be made; so does
`MESHLB_COMPILE=1`, which is older.

Why there is such a part at all: docs/adr/0027-the-usual-exchange-is-carried-in-c.md.

The version tells commits apart (`meshlb/version.py`). What is built is told its commit here, for it
leaves the checkout; where none is known, as in an image, a hash of the sources takes its place.

An editable installation gets its bytecode here, as any other gets it from pip: where Python may
write none (`PYTHONDONTWRITEBYTECODE`), each start of a node would compile all modules again.
"""

import compileall
import hashlib
import os
import sys
from copy import copy
from glob import glob
from pathlib import Path

from setuptools import Extension, setup
from setuptools.command.build_ext import build_ext
from setuptools.command.build_py import build_py
from setuptools.command.sdist import sdist
from setuptools.errors import CCompilerError

ROOT = Path(__file__).resolve().parent
sys.path.insert(0, str(ROOT))

from meshlb.version import revision, version_at  # noqa: E402 - the path comes first

SOURCES = (".py", ".c", ".h", ".html", ".css", ".js")


def hash_of_sources():
    """`s` and the hash of all that makes the program."""
    digest = hashlib.sha256()
    for path in sorted((ROOT / "meshlb").rglob("*")):
        if path.suffix in SOURCES:
            digest.update(str(path.relative_to(ROOT)).encode() + b"\0" + path.read_bytes())
    return f"s{digest.hexdigest()}"


built_from = revision() or hash_of_sources()


def tell_revision(folder):
    """Write the revision into the copy of the program in `folder`."""
    name = Path("meshlb", "_revision.py")
    text = (ROOT / name).read_text()  # The copy may be of an earlier build, or a link to this one.
    (folder / name).unlink()
    (folder / name).write_text(text.replace("$Format:g%H$", built_from))


class BuildPy(build_py):
    """Tells the copy that becomes a wheel."""

    def run(self):
        """Copy the modules."""
        super().run()
        if not self.editable_mode:
            tell_revision(Path(self.build_lib))


class Sdist(sdist):
    """Tells the copy that becomes an archive of sources."""

    def make_release_tree(self, base_dir, files):
        """Copy the files."""
        super().make_release_tree(base_dir, files)
        tell_revision(Path(base_dir))


class BuildExt(build_ext):
    """Uses link-time optimization (LTO), so that calls between files can be inlined."""

    def build_extension(self, ext):
        """Build with LTO, or without it if the compiler or the linker refuses."""
        with_lto = copy(ext)
        with_lto.extra_compile_args = [*ext.extra_compile_args, "-flto"]
        with_lto.extra_link_args = with_lto.extra_compile_args  # The linker generates the code.
        try:
            super().build_extension(with_lto)
        except CCompilerError:
            # If this attempt fails too, the module of an earlier build must not be installed.
            Path(self.get_ext_fullpath(ext.name)).unlink(missing_ok=True)
            self.warn("cannot build with link-time optimization; trying without it")
            super().build_extension(ext)


wanted = os.environ.get("MESHLB_NATIVE") or os.environ.get("MESHLB_COMPILE")

# On ARM a `char` is unsigned, and `a * b + c` is rounded once where Python rounds it twice.
AS_ON_X86 = ["-fsigned-char", "-ffp-contract=off"]

fast_path = Extension(
    "meshlb.proxy._fast_path",
    sorted(glob("meshlb/proxy/native/**/*.c", recursive=True)),
    depends=sorted(glob("meshlb/proxy/native/**/*.h", recursive=True)),
    define_macros=[("NDEBUG", None)],
    extra_compile_args=["-O2", "-fvisibility=hidden", "-Wall", "-Wextra", *AS_ON_X86],
    optional=wanted != "1",
)

setup(
    version=version_at(built_from),
    cmdclass={"build_ext": BuildExt, "build_py": BuildPy, "sdist": Sdist},
    ext_modules=[] if wanted == "0" else [fast_path],
)

if "editable_wheel" in sys.argv:
    compileall.compile_dir("meshlb", quiet=2)
