"""Gives all requests of a route the same response: the options `answer` and `refuse`."""

from typing import Final, Self

from meshlb.config.schema import RouteSettings
from meshlb.core.protocols.http.request import RequestHead
from meshlb.proxy.actions.action import Action
from meshlb.proxy.route_parts.local_response import LocalResponse, Page
from meshlb.proxy.route_parts.plan_draft import PlanDraft
from meshlb.proxy.route_parts.route_source import RouteSource
from meshlb.records import dataclass


@dataclass(frozen=True, slots=True, eq=False)
class FixedAnswer(Action):
    """Responds with `status` and `page`, or with that status's default page if `page` is None."""

    status: int
    page: Page | None = None
    refuses: bool = False

    @classmethod
    def of(cls, settings: RouteSettings, source: RouteSource) -> Self | None:
        if (answer := settings.answer) is None:
            return None if settings.refuse is None else cls(settings.refuse, refuses=True)
        page = None if answer.text is None else (answer.type_.encode(), answer.text.encode())
        return cls(answer.status, page, refuses=answer.status >= 400)

    def answer(self, request: RequestHead) -> LocalResponse:
        return LocalResponse(self.status, page=self.page)

    def plan(self, draft: PlanDraft) -> None:
        draft.respond_with(LocalResponse(self.status, page=self.page))

    def explain(self) -> str:
        return f"{'refuses' if self.refuses else 'answers'} with {self.status}"


NOT_FOUND: Final = FixedAnswer(404)
