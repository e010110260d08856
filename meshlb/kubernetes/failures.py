"""Confines a bug in the translation of Kubernetes objects to the step that has failed.

Each step, such as reading one Ingress, runs in a `FailedSteps.catch_bugs` block. An exception there
is reported and suppressed, and the step is remembered until a retry succeeds.

Where it can, the translation goes on with a substitute for the object: its last good version, or a
version whose paths answer 503. Otherwise the affected sites (hosts) are held back, which means that
they keep their last good routes or answer 503; see `IngressRoutes.holding_back`.
"""

from collections.abc import Callable
from dataclasses import field
from typing import Final

from meshlb.logs.bugs import report_bug
from meshlb.records import dataclass

SUBSYSTEM: Final = "Kubernetes objects"
"""The name under which these bugs are reported."""
BUG_REASON: Final = "meshlb has failed to translate it, which is a bug; see the node's log"
"""The reason that is given for rejecting an object on which a step has failed."""
HOST_STEP: Final = "translate host"
"""The action in the `StepId` for translating the Ingresses of one host, which is its subject."""

StepId = tuple[str, object]
"""A step's action and the subject that it acts on, such as ("read", the name of an Ingress)."""


@dataclass(slots=True)
class StepAttempt:
    """A context manager for one attempt of a step; it reports and suppresses a bug's exception.

    Attributes:
        failed: the registry of failed steps. A failure adds this attempt; a success removes it.
        retry: queues the step again.
        affected_sites: returns the keys of the sites to hold back if the step fails.
        held_back_sites: the result of that call, once the step has failed.
    """

    failed: dict[StepId, StepAttempt]
    step: StepId
    retry: Callable[[], object]
    affected_sites: Callable[[], set[str]]
    held_back_sites: set[str] = field(default_factory=set)

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> bool:
        if error is None:
            self.failed.pop(self.step, None)
        if not isinstance(error, Exception) or isinstance(error, OSError):
            # A success, a cancellation or a failed write to the disk is not a bug.
            return False
        action, subject = self.step
        if action == HOST_STEP:
            report_bug(SUBSYSTEM, "cannot translate the Ingress objects of a host", host=subject)
        else:
            report_bug(SUBSYSTEM, "cannot translate an object", object=str(subject))
        self.held_back_sites = self.affected_sites()
        self.failed[self.step] = self
        return True


class FailedSteps:
    """The steps whose latest attempt has failed."""

    def __init__(self) -> None:
        self._failed: dict[StepId, StepAttempt] = {}

    def __bool__(self) -> bool:
        return bool(self._failed)

    @property
    def held_back_sites(self) -> set[str]:
        """The keys of the sites whose translation may be incomplete."""
        return {key for attempt in self._failed.values() for key in attempt.held_back_sites}

    @property
    def subjects(self) -> set[str]:
        """The names of the objects and hosts that have failed."""
        return {str(subject) for _, subject in self._failed}

    def catch_bugs(
        self, step: StepId, retry: Callable[[], object], sites: Callable[[], set[str]] = set
    ) -> StepAttempt:
        """Return a context manager that suppresses a bug's exception, and records `step` as failed.

        An `OSError` is not a bug, and propagates.

        Args:
            retry: queues the step again.
            sites: returns the keys of the sites to hold back if the step fails; by default none.
        """
        return StepAttempt(self._failed, step, retry, sites)

    def has_failed(self, step: StepId) -> bool:
        """Return whether the latest attempt of a step has failed."""
        return step in self._failed

    def forget(self, step: StepId) -> None:
        """Forget the failure of a step whose object or host no longer exists."""
        self._failed.pop(step, None)

    def retry_all(self) -> None:
        """Queue all failed steps again."""
        for attempt in self._failed.values():
            attempt.retry()
