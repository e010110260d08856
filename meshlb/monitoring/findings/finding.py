"""Defines `Finding`, a problem that monitoring reports, and `FindingType`, its template.

A finding is like an alert in Prometheus. A rule declares each `FindingType` that it looks for, and
calls it with the figures of a case, which fill the placeholders in its texts:

    SLOW = FindingType("slow", WARNING, "{pool}", text="Pool {pool} is slow", detail="{took_s} s")
    yield SLOW(pool="app", took_s=2.5)

Once a finding has lasted long enough to be reported, it is an open incident. Code must decide by a
finding's `kind`, `severity`, `about` or template, never by its `text` or `detail`.
"""

import hashlib
import math
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from meshlb.text.name_lists import shortened_list
from meshlb.views import FindingView

type Fields = Mapping[str, Any]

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
"""The figures with these names are also copied into `Finding.about`."""

KINDS: Final[set[str]] = set()
"""The kinds of all declared finding types. Each has a section in docs/troubleshooting.md."""


class FindingType:
    """A template for one type of finding; its texts are `str.format` strings.

    Attributes:
        kind: the category, such as "backends_down", which several types may share.
        subject: tells a finding from others of its kind, and is hashed into its id. Mutes and
            pagers keep ids, so it must never change, and must name nothing that varies during an
            incident. Some are whole sentences, because stored ids were made from those.
        text: a short sentence; by default the subject.
        detail: the figures, the reason or the remedy.
        grade: ranks the variants (see `stage`) that have the same severity, from 1 for the mildest;
            0 if none is worse than another.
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
        self.kind = kind
        self.severity = severity
        self.subject = subject
        self.text = text or subject
        self.detail = detail
        self.grade = grade
        KINDS.add(kind)

    def __call__(
        self, *, severity: str = "", since: str | None = None, after_s: float = 0.0, **figures: Any
    ) -> Finding:
        """Return a finding of this type.

        Args:
            severity: replaces the severity of the type.
            since: when the problem began, as an ISO time, if the rule knows that.
            after_s: how long the finding must persist before it is reported.
            figures: the values for the placeholders. A list is shown by its first few names.
        """
        return Finding(
            severity or self.severity,
            self.kind,
            LazyWording(self, figures),
            subject=_render(self.subject, figures),
            about={key: str(figures[key]) for key in ABOUT_KEYS if figures.get(key)},
            grade=self.grade,
            after_s=after_s,
            incident=Incident(since=since),
        )

    def stage(self, severity: str, text: str, *, detail: str = "", grade: int = 0) -> FindingType:
        """Return a variant for another stage of the same problem; its findings keep the same id."""
        detail = detail or self.detail
        grade = grade or self.grade
        return FindingType(self.kind, severity, self.subject, text=text, detail=detail, grade=grade)


class Wording(NamedTuple):
    """A finding's rendered texts, and their template if this node has made them from one."""

    text: str
    detail: str = ""
    finding_type: FindingType | None = None


class LazyWording(NamedTuple):
    """A `Wording` that is rendered when it is read, because many findings are never shown."""

    finding_type: FindingType
    figures: Fields

    @property
    def text(self) -> str:
        """The template's text, with the figures."""
        return _render(self.finding_type.text, self.figures)

    @property
    def detail(self) -> str:
        """The template's detail, with the figures."""
        return _render(self.finding_type.detail, self.figures)


class Incident(NamedTuple):
    """The reporting state of a finding; `incidents`, `merging` and `mutes` fill this in."""

    id: str = ""
    since: str | None = None
    """When the problem began, as an ISO time."""
    nodes: tuple[str, ...] = ()
    """The nodes that report the problem."""
    muted_until: str | None = None
    """When the operator's mute ends, as an ISO time; None if the finding is not muted."""


class Finding(NamedTuple):
    """One problem, as a rule has found it or another node has reported it."""

    severity: str
    kind: str
    wording: Wording | LazyWording
    subject: str = ""
    """The rendered `FindingType.subject`, which only the node that made the finding knows."""
    about: Mapping[str, str] = frozendict()
    """The objects concerned, such as `{"pool": "app", "backend": "web1"}`; see `ABOUT_KEYS`."""
    backends: tuple[tuple[str, str], ...] = ()
    """The pool and the name of each backend whose clients fail."""
    grade: int = 0
    """The rank among stages of the same severity; higher is worse. See `FindingType`."""
    causes: tuple[str, ...] = ()
    """A sentence for each known cause."""
    after_s: float = 0.0
    """How long the finding must persist before it is reported, like `for` in Prometheus."""
    stands_for: int = 1
    """How many findings this one represents; more than 1 only for a summary like "And 12 more"."""
    incident: Incident = Incident()

    @property
    def since(self) -> str | None:
        """When the problem began; a rule may know that before it is reported."""
        return self.incident.since

    @property
    def is_muted(self) -> bool:
        """Whether an operator has muted the finding."""
        return bool(self.incident.muted_until)

    @property
    def extent(self) -> int:
        """A number that grows when the problem worsens at the same severity; 0 if there is none.

        A mute, by which an operator silences the finding, may stop applying once this has grown.
        """
        return len(self.backends) or self.grade

    @property
    def id(self) -> str:
        """The id of the finding, which is the same on all nodes, and each time that it recurs."""
        return self.incident.id or id_of(self.kind, self.subject)

    @property
    def text(self) -> str:
        """A short sentence for people."""
        return self.wording.text

    @property
    def detail(self) -> str:
        """The figures, the reason or the remedy, for people."""
        return self.wording.detail

    @property
    def sentence(self) -> str:
        """The text and the detail together."""
        return ": ".join(filter(None, (self.text, self.detail)))

    def reworded(self, text: str, detail: str) -> Finding:
        """Return a copy that has these rendered texts."""
        return self._replace(wording=Wording(text, detail, self.wording.finding_type))

    def with_incident(self, **changes: Any) -> Finding:
        """Return a copy in which these fields of the `Incident` are replaced."""
        return self._replace(incident=self.incident._replace(**changes))

    def view(self) -> FindingView:
        """Return the finding as the admin API shows it."""
        fields: Fields = {**self.incident._asdict(), "id": self.id, "about": dict(self.about)}
        # The view's remaining fields have the same names as attributes of this class.
        remaining = FindingView.__dataclass_fields__.keys() - fields.keys()
        return FindingView(**fields, **{name: getattr(self, name) for name in remaining})


def id_of(kind: str, subject: str) -> str:
    """Return the id of the findings with this kind and subject."""
    return f"{kind}-{hashlib.sha256(subject.encode(errors='replace')).hexdigest()[:8]}"


def _render(template: str, figures: Fields) -> str:
    """Fill the placeholders of `template`; a list is shortened to its first few names."""
    return template.format_map(
        {
            name: shortened_list(value) if isinstance(value, list) else value
            for name, value in figures.items()
        }
    )
