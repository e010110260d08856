"""Finds the identifiers of meshlb that reach users, the disk, the wire or another release.

`python -m tests.data_names [CHECKOUT]` prints them in the form of `data_names.txt`. It only parses
the source, so it works on any release. It knows no types, and lists too much rather than too
little: every exception class, for example, and every record that is built as `Record(*values)`.

A row has a kind, an owner, the names, and the file in which they were found. The kinds are:

    order     the fields of a record that is packed by position; new ones go at the end
    worker    the same, for messages that only pass between a node's processes of one release
    fields    the fields of a record that is written by name; new ones may go anywhere
    members   the members of an enum whose names become values
    class     a class whose name appears in a schema or in a log field
    command   a function whose name is a command
    module    a module that is run as a program
    log       the keywords of one log call; the owner is its event, or `*` if that varies
    keywords  those of a call that makes keys of them: an upgrade message, or a query of the API
    keys      the keys of a dict that is handed over, packed or logged
"""

import ast
import re
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).parents[1]
LOG_EVENTS = set((ROOT / "tests" / "log_events.txt").read_text().splitlines())

# Each pattern is matched against `file:Class`. The classes in a record's annotations count too.
IN_SCHEMAS = (
    r"views.py:|config/schema/(?!declarations|table|sites)"
    r"|admin/.*:(Confirmation|ErrorView|Warnings)$|.*:ConnectionKind$"
)
BY_POSITION = (
    r"wire/(messages|values).py:"
    r"|.*:(LoginTerms|NodeState|OutcomeRow|Pin|PinQuery|RuleFault|VoteState)$"
)
BY_NAME = (
    r"counters.py:|cli/(drill|rollout)/report.py:\w*Report$|monitoring/.*:(Incident|MessageSource)$"
    r"|.*:(AgreedFile|ClaimCounters|ClientIdentity|ShopSession)$"
)
NOT_DATA = (
    r"migration/|kubernetes/gateway/|.*:(NeighbourAnswer|NativeTlsCallbacks|ClientTls"
    r"|Command|Declaration|Expiry|Finding|FlowState|LimitUsage|Member|ParkedClient|Receipt"
    r"|RecentChange|ResponseHead|TunnelHistory|_ClosingTimes|_Entry|\w+Options)$"
)
"""Records that are built from a sequence or a dict, but never leave their process in that form."""

NAMED_ENUMS = {"Count", "DnsPresence", "Duty", "ErrorCode", "Feature", "MemberState", "Promise"}
NAMED_ENUMS |= {"Rank", "Reason"}
"""The enums whose `.name` is shown or stored. A `StrEnum` with `auto()` needs no entry."""

CODECS = {"Topic", "PayloadCodec", "record_codec", "Inquiry", "Setting"}
LOG_CALL = re.compile(r"log\.(debug|info|warning|error|exception|critical)$|report_bug|contextvars")
KEYWORDS_BECOME_KEYS = {"put", "ask", "_ask", "send", "_send", "fetch", "remark"}
KEYWORDS_BECOME_KEYS |= {"get", "_fetch_members", "send_for_bytes", "add_remark"}  # after 0.8.1
KEYWORDS_BECOME_KEYS |= {"_send_with_retries"}
SENDERS = r"cli/|node/(addresses/address_drain|serving|upgrade)|workers/"
ORDINARY_KEYWORDS = {None, "timeout_s", "body", "exc_info", "flush"}


class Row(NamedTuple):
    kind: str
    owner: str
    names: tuple[str, ...]
    file: str

    def __str__(self) -> str:
        return "\t".join((self.kind, self.owner, " ".join(self.names), self.file))


Class = tuple[str, ast.ClassDef]
"""A class and its file."""


def last_name(node: ast.AST) -> str:
    """Return `c` for `c`, `a.b.c`, `c[T]` and `c(x)`, and nothing for other expressions."""
    match node:
        case ast.Name(name) | ast.Attribute(attr=name):
            return name
        case ast.Subscript(inner) | ast.Call(inner):
            return last_name(inner)
    return ""


def is_enum(cls: ast.ClassDef) -> bool:
    return any(last_name(base).endswith(("Enum", "Flag")) for base in cls.bases)


def has_abort(cls: ast.ClassDef) -> bool:
    return any(getattr(each, "name", "") == "abort" for each in cls.body)


def declared_in(cls: ast.ClassDef) -> tuple[str, ...]:
    """Return the fields of a record or the members of an enum, in their order."""
    names = []
    for node in cls.body:
        if isinstance(node, ast.AnnAssign) and last_name(node.annotation) != "ClassVar":
            names.append(last_name(node.target))
        elif isinstance(node, ast.Assign) and is_enum(cls):
            names.append(last_name(node.targets[0]))
    # A last field `unknown` holds those of later releases, so new fields go before it.
    return tuple(names[:-1] if names[-1:] == ["unknown"] else names)


class Source:
    """The parsed files of the package `meshlb` in one checkout."""

    def __init__(self, checkout: Path) -> None:
        package = checkout / "meshlb"
        self.trees = {
            str(path.relative_to(package)): ast.parse(path.read_text())
            for path in package.rglob("*.py")
        }
        self.classes: list[Class] = []
        self.calls: list[tuple[str, ast.Call]] = []
        self.dicts: list[tuple[str, ast.Dict]] = []
        self.functions: list[tuple[str, ast.FunctionDef]] = []
        lists = {ast.ClassDef: self.classes, ast.Call: self.calls, ast.Dict: self.dicts}
        lists |= {ast.FunctionDef: self.functions, ast.AsyncFunctionDef: self.functions}
        for file, tree in self.trees.items():
            nodes = [tree]
            for node in nodes:  # This takes half the time of `ast.walk`.
                if type(node) in lists:
                    lists[type(node)].append((file, node))
                for child in vars(node).values():
                    if type(child) is list:
                        nodes += [each for each in child if isinstance(each, ast.AST)]
                    elif isinstance(child, ast.AST) and type(child) not in (ast.Name, ast.Constant):
                        nodes.append(child)

    def named_in(self, file: str, expression: ast.AST) -> Iterator[Class]:
        """Yield the classes that an expression names, directly or by an alias."""
        for node in ast.walk(expression):
            if isinstance(node, ast.Name):
                yield from self._resolve(file, node.id)
            elif isinstance(node, ast.Constant) and isinstance(node.value, str):
                yield from self._resolve(file, node.value)

    def _resolve(self, file: str, name: str) -> Iterator[Class]:
        for node in self.trees[file].body if file in self.trees else ():
            match node:
                case ast.ClassDef() if node.name == name:
                    yield file, node
                case ast.Assign([ast.Name(alias)], ast.Subscript() | ast.BinOp()) if alias == name:
                    yield from self.named_in(file, node.value)
                case ast.ImportFrom(str(module), names) if name in (each.name for each in names):
                    path = module.removeprefix("meshlb.").replace(".", "/")
                    yield from self._resolve(f"{path}.py", name)
                    yield from self._resolve(f"{path}/__init__.py", name)

    def matching(self, pattern: str) -> set[Class]:
        """Return the classes for which `file:Class` begins with `pattern`."""
        return {
            (file, cls) for file, cls in self.classes if re.match(pattern, f"{file}:{cls.name}")
        }

    def records_in(self, roots: Iterable[Class]) -> set[Class]:
        """Return the records and enums among `roots`, their bases and their fields' types."""
        found: set[Class] = set()
        waiting = list(roots)
        while waiting:
            file, cls = each = waiting.pop()
            if each not in found and (cls.bases or cls.decorator_list):
                found.add(each)
                hints = [node.annotation for node in cls.body if isinstance(node, ast.AnnAssign)]
                for hint in (*cls.bases, *hints):
                    waiting += self.named_in(file, hint)
        return found


def record_rows(source: Source) -> Iterator[Row]:
    """Yield the fields of records, and the names of those that have a schema."""
    packed, keyed = source.matching(BY_POSITION), source.matching(BY_NAME)
    for file, call in source.calls:
        is_constructor = isinstance(call.func, ast.Name)
        is_spread = is_constructor and any(isinstance(it, ast.Starred) for it in call.args)
        if last_name(call.func) in CODECS and not file.startswith("workers/"):
            packed.update(source.named_in(file, call))
        elif is_spread or last_name(call.func) == "_make":
            packed.update(source.named_in(file, call.func))
        elif is_constructor and any(each.arg is None for each in call.keywords):
            keyed.update(source.named_in(file, call.func))
    shown = source.matching(IN_SCHEMAS)
    for file, function in source.functions:
        if function.returns and any("route" in last_name(it) for it in function.decorator_list):
            shown.update(source.named_in(file, function.returns))
    shown = source.records_in(shown)
    not_data = source.matching(NOT_DATA)
    kinds = dict.fromkeys(source.records_in(source.matching("workers/messages.py:")), "worker")
    kinds |= dict.fromkeys(shown | source.records_in(keyed - not_data), "fields")
    kinds |= dict.fromkeys(source.records_in(packed - not_data), "order")
    for (file, cls), kind in kinds.items():
        if not is_enum(cls):
            yield Row(kind, cls.name, declared_in(cls), file)
    yield from (
        Row("class", "schema", (cls.name,), file) for file, cls in shown if declared_in(cls)
    )


def class_rows(source: Source) -> Iterator[Row]:
    """Yield the members of enums, and the classes that `report_bug` and `abort_after_bug` name."""
    abortable = {cls.name for _, cls in source.classes if has_abort(cls)}
    for file, cls in source.classes:
        bases = [last_name(base) for base in cls.bases]
        members = [each for each in cls.body if isinstance(each, ast.Assign)]
        if "StrEnum" in bases:
            automatic = (each.targets[0] for each in members if last_name(each.value) == "auto")
            yield Row("members", cls.name, tuple(map(last_name, automatic)), file)
        elif cls.name in NAMED_ENUMS and members:
            yield Row("members", cls.name, declared_in(cls), file)
        elif any(base.endswith(("Error", "Exception")) for base in bases):
            yield Row("class", "exception", (cls.name,), file)
        elif "Protocol" not in bases and (has_abort(cls) or abortable.intersection(bases)):
            yield Row("class", "connection", (cls.name,), file)


def program_rows(source: Source) -> Iterator[Row]:
    """Yield the commands, and the modules that can be run."""
    for file, function in source.functions:
        for each in function.decorator_list:
            is_command = file.startswith("cli/") and last_name(each) in ("command", "group")
            if is_command and not getattr(each, "args", None):
                yield Row("command", "*", (function.name,), file)
    for file, tree in source.trees.items():
        if any(isinstance(it, ast.If) and "__main__" in ast.unparse(it.test) for it in tree.body):
            yield Row("module", "*", (file,), file)


def call_rows(source: Source) -> Iterator[Row]:
    """Yield the keywords of log calls, and of the calls that send their keywords as keys."""
    for file, call in source.calls:
        names = tuple(sorted({each.arg for each in call.keywords} - ORDINARY_KEYWORDS))
        if names:
            texts = [str(each.value) for each in call.args if isinstance(each, ast.Constant)]
            events = [text for text in texts if text in LOG_EVENTS]
            passes_event = any(last_name(each) == "event" for each in call.args[:1])
            if events or passes_event or LOG_CALL.search(ast.unparse(call.func)):
                yield Row("log", events[0] if events else "*", names, file)
            elif last_name(call.func) in KEYWORDS_BECOME_KEYS and re.match(SENDERS, file):
                yield Row("keywords", " ".join(texts) or "*", names, file)


def keys_row(file: str, literal: ast.Dict) -> Row:
    keys = (str(key.value) for key in literal.keys if isinstance(key, ast.Constant))
    return Row("keys", "*", tuple(sorted(filter(str.isidentifier, keys))), file)


def key_rows(source: Source) -> Iterator[Row]:
    """Yield the keys of dicts in the code of upgrades and logs, and in functions that pack."""
    spreading = (each for each in source.calls if any(it.arg is None for it in each[1].keywords))
    logging = {file for file, call in spreading if LOG_CALL.search(ast.unparse(call.func))}
    for file, literal in source.dicts:
        if file in logging or re.search(r"(upgrad|handover|proxy/logs/)(?!.*warm_up)", file):
            yield keys_row(file, literal)
    for file, function in source.functions:
        if re.search(r"pack|hand_over|^state$", function.name):
            yield from (keys_row(file, it) for it in ast.walk(function) if isinstance(it, ast.Dict))


def data_names(source: Source) -> list[Row]:
    """Return all rows, sorted."""
    finders = (record_rows, class_rows, program_rows, call_rows, key_rows)
    return sorted({row for find in finders for row in find(source) if row.names})


if __name__ == "__main__":
    print(*data_names(Source(Path(sys.argv[1]) if sys.argv[1:] else ROOT)), sep="\n")
