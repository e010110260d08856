"""Reads Kubernetes objects in YAML or JSON, and keeps the line number of each value.

PyYAML reads both formats. It is not a dependency of meshlb, so people who import Ingress objects
are told to install it. Scalars remain text, because the annotations of Kubernetes are strings
anyway.
"""

from collections.abc import Iterator
from typing import Any, Final

from meshlb.foreign_syntax.source import SourceLine, UnreadableError
from meshlb.records import dataclass

MERGES_MAX: Final = 20
"""The deepest nesting of mappings that are merged by `<<`. Deeper ones are ignored."""


@dataclass(frozen=True, slots=True)
class YamlNode:
    """A YAML value, and the line at which it stands.

    A missing or null value is a node too, which is false. So lookups can be chained without checks.
    """

    place: SourceLine
    value: Any = None
    """PyYAML's node, or None if the value is missing."""

    def __bool__(self) -> bool:
        return self.value is not None and not self.value.tag.endswith(":null")

    @property
    def text(self) -> str:
        """The text of a scalar; empty for anything else."""
        return str(self.value.value) if self and self.value.id == "scalar" else ""

    def __getitem__(self, key: str) -> YamlNode:
        """Return the value of `key`; if the key occurs twice, the last one."""
        node = YamlNode(self.place)
        for name, value in self.items():
            if name == key:
                node = value
        return node

    def at(self, *keys: str) -> YamlNode:
        """Return the value at a path of keys."""
        node = self
        for key in keys:
            node = node[key]
        return node

    def items(self, depth: int = 0) -> Iterator[tuple[str, YamlNode]]:
        """Yield the keys and values of a mapping; each value has the line of its key.

        `depth` is the number of `<<` merges that have led to this mapping.
        """
        if not self or self.value.id != "mapping" or depth > MERGES_MAX:
            return
        # Merged keys come first, so that the mapping's own keys override them.
        for key, value in self.value.value:
            if key.tag.endswith(":merge"):
                merged = YamlNode(self.place, value)
                # In a list of mappings, the earlier ones override the later ones.
                for mapping in reversed([*merged.elements()] or [merged]):
                    yield from mapping.items(depth + 1)
        for key, value in self.value.value:
            if key.id == "scalar" and not key.tag.endswith(":merge"):
                yield str(key.value), YamlNode(self._line_of(key), value)

    def elements(self) -> Iterator[YamlNode]:
        """Yield the values of a list."""
        if self and self.value.id == "sequence":
            for value in self.value.value:
                yield YamlNode(self._line_of(value), value)

    def lines(self) -> Iterator[tuple[SourceLine, str]]:
        """Yield (source line, text) for each line of a scalar.

        The lines of a `|` or `>` block get their own numbers; all others get that of this node.
        """
        is_block = bool(self) and self.value.id == "scalar" and self.value.style in ("|", ">")
        for number, line in enumerate(self.text.splitlines(), self.place.line + 1):
            yield SourceLine(self.place.file, number if is_block else self.place.line), line

    def _line_of(self, node: Any) -> SourceLine:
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
