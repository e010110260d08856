"""Reads YAML and JSON with the line of each value, for objects of Kubernetes.

PyYAML reads both. Nodes do not depend on it, so people who import Ingress objects are told to
install it. Scalars remain text, because the annotations of Kubernetes are strings anyway.
"""

from collections.abc import Iterator
from typing import Any, Final

from meshlb.foreign_config.source import SourceLine, UnreadableError
from meshlb.records import dataclass

MERGES_MAX: Final = 20
"""The deepest nesting of mappings that are merged by `<<`. Deeper ones are ignored."""


@dataclass(frozen=True, slots=True)
class YamlNode:
    """A value; a missing one is a node without a value."""

    place: SourceLine
    value: Any = None
    """A node of PyYAML, or None."""

    def __bool__(self) -> bool:
        return self.value is not None and not self.value.tag.endswith(":null")

    @property
    def text(self) -> str:
        """The text of a scalar; empty for anything else."""
        return str(self.value.value) if self and self.value.id == "scalar" else ""

    def __getitem__(self, key: str) -> "YamlNode":
        """Return the value of a key; if there are two, the last one."""
        found = YamlNode(self.place)
        for name, value in self.items():
            if name == key:
                found = value
        return found

    def at(self, *keys: str) -> "YamlNode":
        """Return the value at a path of keys."""
        found = self
        for key in keys:
            found = found[key]
        return found

    def items(self, depth: int = 0) -> Iterator[tuple[str, "YamlNode"]]:
        """Yield the keys and values of a mapping; each value has the line of its key."""
        if not self or self.value.id != "mapping" or depth > MERGES_MAX:
            return
        for key, value in self.value.value:
            if key.tag.endswith(":merge"):
                yield from YamlNode(self.place, value).items(depth + 1)
        for key, value in self.value.value:
            if key.id == "scalar" and not key.tag.endswith(":merge"):
                yield str(key.value), YamlNode(self._line(key), value)

    def each(self) -> Iterator["YamlNode"]:
        """Yield the values of a list."""
        if self and self.value.id == "sequence":
            for value in self.value.value:
                yield YamlNode(self._line(value), value)

    def lines(self) -> Iterator[tuple[SourceLine, str]]:
        """Yield (source line, text) for each line; only `|` and `>` blocks get distinct numbers."""
        is_indented = bool(self) and self.value.id == "scalar" and self.value.style in ("|", ">")
        for number, line in enumerate(self.text.splitlines(), self.place.line + 1):
            yield SourceLine(self.place.file, number if is_indented else self.place.line), line

    def _line(self, node: Any) -> SourceLine:
        return SourceLine(self.place.file, node.start_mark.line + 1)


def documents(text: str, start: SourceLine) -> Iterator[YamlNode]:
    """Yield the documents of a text.

    Raises:
        UnreadableError: the text is not YAML, and the message has the line; or PyYAML is missing.
    """
    try:
        import yaml
    except ImportError:
        raise UnreadableError(
            f"{start.file}: PyYAML is needed to read Ingress objects: run `pip install pyyaml`"
        ) from None
    if text.lstrip().startswith(("{", "[")):
        text = text.replace("\t", " ")  # JSON may be indented with tabs, and YAML may not.
    loader = getattr(yaml, "CSafeLoader", yaml.SafeLoader)
    try:
        for node in yaml.compose_all(text, Loader=loader):
            yield YamlNode(SourceLine(start.file, node.start_mark.line + 1), node)
    except yaml.YAMLError as error:
        mark = getattr(error, "problem_mark", None)
        reason = getattr(error, "problem", None) or str(error).partition("\n")[0]
        hint = "; it looks like a template: render it first" if "{{" in text else ""
        line = 1 if mark is None else mark.line + 1
        raise UnreadableError(f"{start.file}:{line}: invalid YAML: {reason}{hint}") from None
