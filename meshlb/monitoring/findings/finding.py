"""A *finding* is a problem that monitoring reports; a `Trouble` is the template for such findings.

A rule declares each `Trouble` that it looks for, and calls it with the figures of a case:

    SLOW = Trouble("slow", WARNING, "{pool}", text="Pool {pool} is slow", detail="{took_s:.1f} s")
    yield SLOW(pool="app", took_s=2.5)

Decide by a finding's `kind`, `severity`, `about` and `figures`, never by its `text` or `detail`.
"""

import hashlib
import math
from collections.abc import Mapping
from types import MappingProxyType
from typing import Any, Final, NamedTuple, TypeAlias

from meshlb.text.name_lists import some
from meshlb.views import FindingView

Fields: TypeAlias = Mapping[str, Any]

ERROR: Final = "error"
"""The severity if clients are not served, or a part of the cluster has failed."""
WARNING: Final = "warning"
"""The severity of anything else that needs an operator."""

ONLY_IF_OPEN: Final = math.inf
"""The `after_s` of a finding that keeps an already reported incident open, but never opens one.

It is for a problem that is intended, or that another finding reports. Suppose an operator drains a
dead backend: if the rule dropped its finding, operators would be told that the backend recovered.
"""

ABOUT_KEYS: Final = ("listener", "route", "pool", "backend", "member", "file")
"""The figures with these names are copied into a finding's `about`."""

KINDS: Final[set[str]] = set()
"""The kinds of all declared troubles. Each has a section in docs/troubleshooting.md."""


class Trouble:
    """A template for one type of finding; its texts are `str.format` strings.

    Attributes:
        subject: tells a finding from others of its kind, and so makes its id. Mutes and pagers keep
            ids, so it must never change, and must name nothing that varies during an incident.
            Those that date from 0.4 are the sentences from which that release made its ids.
        text: a short sentence; by default the subject.
        detail: the figures, the reason or the remedy.
        grade: orders the stages of one severity, from 1 for the mildest; 0 if they are alike.
    """

    def __init__(
        self,
        kind: str,
        severity: str,
        subject: str,
        *,
        text: str = "",
        detail: str = "",
        grade: int = 0,
    ) -> None:
        self.kind, self.severity, self.subject = kind, severity, subject
        self.text, self.detail, self.grade = text or subject, detail, grade
        KINDS.add(kind)

    def __call__(
        self, *, severity: str = "", since: str | None = None, after_s: float = 0.0, **figures: Any
    ) -> "Finding":
        """Return a finding. A list among the `figures` is shown by its first few names."""
        return Finding(
            severity or self.severity,
            self.kind,
            since=since,
            about={key: str(figures[key]) for key in ABOUT_KEYS if figures.get(key)},
            subject=_render(self.subject, figures),
            trouble=self,
            figures=figures,
            after_s=after_s,
            grade=self.grade,
        )

    def stage(self, severity: str, text: str, *, detail: str = "", grade: int = 0) -> "Trouble":
        """Return a variant with another severity or text; its findings keep the same id."""
        detail, grade = detail or self.detail, grade or self.grade
        return Trouble(self.kind, severity, self.subject, text=text, detail=detail, grade=grade)


class Finding(NamedTuple):
    """One problem, as a rule has found it or another node has reported it."""

    severity: str
    kind: str

    # The wording. Read `text` and `detail`, which render the template only when it is needed.
    rendered_text: str = ""
    rendered_detail: str = ""
    trouble: Trouble | None = None
    figures: Fields = MappingProxyType({})
    """The template and its arguments, which only the node that made the finding knows."""

    # The identity. Read `id`, which hashes the subject unless the result is stored already.
    subject: str = ""
    stored_id: str = ""

    # What is affected, and why.
    about: Mapping[str, str] = MappingProxyType({})
    """The objects concerned, such as `{"pool": "app", "backend": "web1"}`; see `ABOUT_KEYS`."""
    nodes: tuple[str, ...] = ()
    """The nodes at which it occurs; a rule may leave this empty."""
    backends: tuple[tuple[str, str], ...] = ()
    """The pool and the name of each backend whose clients fail."""
    grade: int = 0
    """The rank among stages of the same severity; higher is worse. See `Trouble`."""
    causes: tuple[str, ...] = ()
    """A sentence for each known cause."""

    # How it is reported; see `incidents`, `mutes` and `merging`.
    after_s: float = 0.0
    """How long the finding must persist before it is reported, like `for` in Prometheus."""
    since: str | None = None
    muted_until: str | None = None
    stands_for: int = 1
    """How many findings this one represents; more than 1 only in "And 12 more"."""

    @property
    def listener(self) -> str | None:
        """The listener that the finding is about, if any."""
        return self.about.get("listener")

    @property
    def pool(self) -> str | None:
        """The pool that the finding is about, if any."""
        return self.about.get("pool")

    @property
    def backend(self) -> str | None:
        """The backend that the finding is about, if any."""
        return self.about.get("backend")

    @property
    def file(self) -> str | None:
        """The file that the finding is about, if any."""
        return self.about.get("file")

    @property
    def extent(self) -> int:
        """A figure that grows when the finding gets worse at the same severity; 0 without one."""
        return len(self.backends) or self.grade

    @property
    def id(self) -> str:
        """The name of the finding, which is the same on all nodes and whenever it returns."""
        return self.stored_id or id_of(self.kind, self.subject)

    @property
    def text(self) -> str:
        """A short sentence for people."""
        if self.rendered_text or self.trouble is None:
            return self.rendered_text
        return _render(self.trouble.text, self.figures)

    @property
    def detail(self) -> str:
        """The figures, the reason or the remedy, for people."""
        if self.rendered_text or self.trouble is None:
            return self.rendered_detail
        return _render(self.trouble.detail, self.figures)

    @property
    def sentence(self) -> str:
        """The text and the detail together."""
        return ": ".join(filter(None, (self.text, self.detail)))

    def rendered(self) -> "Finding":
        """Return a copy with its id, text and detail rendered and stored."""
        return self._replace(
            stored_id=self.id, rendered_text=self.text, rendered_detail=self.detail
        )

    def view(self) -> FindingView:
        """Return the finding as the admin API shows it."""
        fields = {name: getattr(self, name) for name in FindingView.__dataclass_fields__}
        fields["about"] = dict(self.about)
        return FindingView(**fields)


def id_of(kind: str, subject: str) -> str:
    """Return the id of the findings with this kind and subject."""
    return f"{kind}-{hashlib.sha256(subject.encode(errors='replace')).hexdigest()[:8]}"


def _render(template: str, figures: Fields) -> str:
    return template.format_map(
        {name: some(each) if isinstance(each, list) else each for name, each in figures.items()}
    )
