"""Fuzzes one target with atheris: `python -m tests.fuzz codec --seconds 600`.

Each run draws another seed. Inputs that reach new code go to a folder outside of git, from which
the next run goes on. An input that fails goes to `found/` here: commit it with the fix, and it is a
seed of all later runs, and of the tests. `--replay FILE` runs one such input without atheris.
"""

import argparse
import hashlib
import importlib
import sys
from collections.abc import Callable
from pathlib import Path

TARGETS = (
    *("codec", "fast_frames", "fast_http2", "fast_path", "http", "imports", "members", "names"),
    *("soap", "pins", "redis", "scripts", "sealing", "turns", "merges", "certificates", "backups"),
    "first_bytes",
    "json_ids",
    "jwt",
    "tables",
)
INPUT_BYTES_MAX = 2_048
FOUND = Path(__file__).with_name("found")
"""A folder for each target, with the inputs that have failed."""


def main() -> None:
    """Run until the time is over, or something was found."""
    parser = argparse.ArgumentParser(prog="python -m tests.fuzz", description="Fuzz a target.")
    parser.add_argument("target", choices=TARGETS)
    parser.add_argument("--seconds", type=int, default=600)
    parser.add_argument("--corpus", type=Path, default=Path(".fuzz"))
    parser.add_argument("--replay", type=Path, help="run this input alone")
    chosen = parser.parse_args()
    if chosen.replay:
        _strict(importlib.import_module(f"tests.fuzz.{chosen.target}").check)(
            chosen.replay.read_bytes()
        )
        return
    try:
        import atheris
    except ImportError:
        sys.exit("atheris is not installed; `make fuzz` installs it, for Python 3.14")
    with atheris.instrument_imports(include=["meshlb", "protocol", "tests.fuzz"]):
        target = importlib.import_module(f"tests.fuzz.{chosen.target}")
    corpus = chosen.corpus / chosen.target
    corpus.mkdir(parents=True, exist_ok=True)
    for seed in (*target.seeds(), *found(chosen.target)):
        if len(seed) <= INPUT_BYTES_MAX:
            (corpus / hashlib.sha256(seed).hexdigest()[:16]).write_bytes(seed)
    (FOUND / chosen.target).mkdir(parents=True, exist_ok=True)
    options = [
        f"-max_total_time={chosen.seconds}",
        f"-max_len={INPUT_BYTES_MAX}",
        f"-artifact_prefix={FOUND / chosen.target}/",
        "-print_final_stats=1",
        "-timeout=60",
        "-report_slow_units=60",
        "-rss_limit_mb=1024",
    ]
    if words := getattr(target, "WORDS", ()):  # an empty dictionary ends libFuzzer
        file = chosen.corpus / f"{chosen.target}.words"
        file.write_text("".join(f'"{escaped(word)}"\n' for word in words))
        options.append(f"-dict={file}")
    atheris.Setup([sys.argv[0], *options, str(corpus)], _strict(target.check))
    atheris.Fuzz()


def _strict(check: Callable[[bytes], None]) -> Callable[[bytes], None]:
    from tests.contained_bugs import none_contained  # Atheris has to import meshlb first.

    return none_contained()(check)


def found(target: str) -> list[bytes]:
    """The inputs that have failed once."""
    return [file.read_bytes() for file in sorted((FOUND / target).glob("*"))]


def escaped(word: str) -> str:
    """A word as libFuzzer's dictionaries have it."""
    return "".join(f"\\x{byte:02x}" for byte in word.encode("latin-1"))


if __name__ == "__main__":
    main()
