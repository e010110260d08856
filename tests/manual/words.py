"""Counts the words that are written by hand in each page of the users' manual, as `wc -w` does."""

import argparse
import subprocess
from pathlib import Path

from tests.manual.markdown import GENERATED

ROOT = Path(__file__).parents[2]
FOR_CONTRIBUTORS = ("docs/adr/", "docs/architecture.md", "docs/life-of-a-request.md")


def words_by_hand(page: str) -> int:
    rest = GENERATED.sub("", page)
    # Releases up to 0.4.1 have one mark for a whole page.
    return 0 if rest == page and "\n<!-- Generated " in page else len(rest.split())


def git(*arguments: str) -> str:
    done = subprocess.run(["git", *arguments], cwd=ROOT, stdout=subprocess.PIPE, encoding="utf-8")
    if done.returncode:
        raise SystemExit(done.returncode)
    return done.stdout


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("commit", nargs="?", help="count this commit instead of the checkout")
    if commit := parser.parse_args().commit:
        names = git("ls-tree", "-r", "--name-only", commit, "docs").splitlines()
    else:
        names = [str(each.relative_to(ROOT)) for each in (ROOT / "docs").rglob("*")]
    rows = []
    for name in names:
        if name.endswith(".md") and not name.startswith(FOR_CONTRIBUTORS):
            page = git("show", f"{commit}:{name}") if commit else (ROOT / name).read_text("utf-8")
            rows.append((words_by_hand(page), len(page.split()), name))
    total = (sum(row[0] for row in rows), sum(row[1] for row in rows), "total")
    print("by hand  in all")
    for by_hand, in_all, name in (*sorted(rows), total):
        print(f"{by_hand:7,} {in_all:7,}  {name}")


if __name__ == "__main__":
    main()
