"""Limits a bug in the translation of objects to the step that has failed, until it is repeated.

Where it can, a step goes on with a substitute for one object: its last good version, or a version
whose paths answer 503. Otherwise its sites are *held back*; see `IngressRoutes.holding_back`.
"""

from collections.abc import Callable
from dataclasses import field
from typing import Final

from meshlb.logs.bugs import report_bug
from meshlb.records import dataclass

PART: Final = "Kubernetes objects"
BUG_REASON: Final = "meshlb has failed to translate it, which is a bug; see the node's log"
HOST_STEP: Final = "translate host"

StepId = tuple[str, object]
"""What a step does, and its subject."""


@dataclass(slots=True)
class StepAttempt:
    """A block like `Contained`, which stays in `failed` until its step succeeds."""

    failed: dict[StepId, "StepAttempt"]
    step: StepId
    retry: Callable[[], object]
    sites: Callable[[], set[str]]
    held: set[str] = field(default_factory=set)

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> bool:
        if error is None:
            self.failed.pop(self.step, None)
        if not isinstance(error, Exception) or isinstance(error, OSError):
            return False
        action, subject = self.step
        if action == HOST_STEP:
            report_bug(PART, "cannot translate the Ingress objects of a host", host=subject)
        else:
            report_bug(PART, "cannot translate an object", object=str(subject))
        self.held = self.sites()
        self.failed[self.step] = self
        return True


class FailedSteps:
    """The steps whose latest attempt has failed."""

    def __init__(self) -> None:
        self._failed: dict[StepId, StepAttempt] = {}

    def __bool__(self) -> bool:
        return bool(self._failed)

    @property
    def held(self) -> set[str]:
        """The keys of the sites whose translation may be incomplete."""
        return {key for each in self._failed.values() for key in each.held}

    @property
    def subjects(self) -> set[str]:
        """The names of the objects and hosts that have failed."""
        return {str(subject) for _, subject in self._failed}

    def contained(
        self, step: StepId, retry: Callable[[], object], sites: Callable[[], set[str]] = set
    ) -> StepAttempt:
        """Return a block for a step. An `OSError` is not a bug, and passes through it.

        Args:
            retry: queues the step again.
            sites: returns the sites to hold back if it fails.
        """
        return StepAttempt(self._failed, step, retry, sites)

    def has_failed(self, step: StepId) -> bool:
        """Return whether the latest attempt of a step has failed."""
        return step in self._failed

    def forget(self, step: StepId) -> None:
        """Forget a step whose subject is gone."""
        self._failed.pop(step, None)

    def retry(self) -> None:
        """Queue all failed steps again."""
        for each in self._failed.values():
            each.retry()
