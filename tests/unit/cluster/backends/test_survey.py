from dataclasses import replace
from types import SimpleNamespace

import msgpack
import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from meshlb.cluster.asking import ANSWER_S_MAX, NO_ANSWER_REASON, QUERIES_MAX, Inquiry
from meshlb.cluster.backends.survey import (
    CLOSE_TOPIC,
    QUERY_TOPIC,
    REPORT_TOPIC,
    BackendReport,
    BackendSurvey,
    BackendUse,
)
from meshlb.cluster.mesh import Mesh
from meshlb.model import POSITIONS, BackendName, MemberState, PoolName, StreamAction
from meshlb.wire.topics import Topic, pack
from meshlb.wire.versions import WITNESS_VERSIONS, Feature
from tests.fakes.mesh import FakeMesh, a_member
from tests.tasks import running_tasks

S1 = PoolName("app"), BackendName("s1")
OWN = BackendUse("draining", True, in_flight=1)


class Asker(FakeMesh):
    """The member `a`, whose queries get the `answers` before they are acknowledged."""

    def __init__(self, *others: str, **answers: BackendUse) -> None:
        super().__init__("a", *others, *answers)
        self.answers, self.closed = answers, []
        self.membership = SimpleNamespace(voters=frozenset())
        self.survey = BackendSurvey(
            self, own_use=lambda _: OWN, close=lambda _, *order: self.closed.append(order)
        )

    members_lacking = Mesh.members_lacking

    def proxies(self):
        return [member for member in self.view if not member.is_witness]

    async def broadcast(self, topic, said, *, timeout_s=2.0):
        for name, use in self.answers.items():
            self.hear(name, REPORT_TOPIC, REPORT_TOPIC.pack(BackendReport(said.number, use)))


async def test_each_node_reports_its_own_use() -> None:
    mesh = Asker(b=BackendUse("up", False, tunnels=7))
    assert await mesh.survey.ask(S1) == ({"a": OWN, "b": mesh.answers["b"]}, {})
    mesh.hear("b", QUERY_TOPIC, msgpack.packb([9, *S1]))
    assert mesh.told == [(REPORT_TOPIC, REPORT_TOPIC.pack(BackendReport(9, OWN)), "b")]


async def test_a_node_without_an_answer_is_named_and_not_counted() -> None:
    mesh = Asker("silent", upgrading=BackendUse(doubt="it is being upgraded"))
    mesh.membership.voters = frozenset({"a", "unmet"})
    mesh.view += [
        a_member("dead", MemberState.DEAD),
        a_member("left", MemberState.LEFT),
        replace(a_member("witness"), versions=WITNESS_VERSIONS),
    ]
    found = await mesh.survey.ask(S1)
    assert found.answers == {"a": OWN}
    assert found.missing.keys() == {"silent", "upgrading", "unmet", "dead"}


async def test_an_answer_to_an_earlier_question_is_not_used() -> None:
    asked = []

    class Late(Asker):
        async def broadcast(self, topic, said, *, timeout_s=2.0):
            for number in asked:
                self.hear("b", REPORT_TOPIC, REPORT_TOPIC.pack(BackendReport(number, BackendUse())))
            asked.append(said.number)

    mesh = Late("b")
    await mesh.survey.ask(S1)
    assert (await mesh.survey.ask(S1)).missing == {"b": NO_ANSWER_REASON}


@pytest.mark.parametrize("upto", [-1, POSITIONS + 1, 0.5])
async def test_a_malformed_message_changes_nothing(upto: float) -> None:
    mesh = Asker(b=BackendUse(tunnels=-1))
    mesh.hear("b", CLOSE_TOPIC, msgpack.packb([*S1, upto]))
    mesh.hear("b", CLOSE_TOPIC, msgpack.packb([*S1, POSITIONS]))
    assert mesh.closed == [(POSITIONS, StreamAction.END)]
    assert (await mesh.survey.ask(S1)).missing == {"b": NO_ANSWER_REASON}


@pytest.mark.parametrize(
    ("streams", "name", "more"),
    [
        (StreamAction.END, "backend-close", []),
        (StreamAction.KEEP, "backend-close-streams", [False]),
        (StreamAction.CUT, "backend-close-streams", [True]),
    ],
)
async def test_all_members_learn_what_to_do_with_streams(streams, name, more) -> None:
    sender, receiver = Asker("b"), Asker("b")
    sender.survey.close_tunnels(S1, 7, streams)
    ((topic, payload, _),) = sender.told
    assert (topic.name, msgpack.unpackb(payload)) == (name, [*S1, 7, *more])
    receiver.hear("b", topic, payload)
    assert sender.closed == receiver.closed == [(7, streams)]


async def test_a_survey_does_not_wait_long_for_a_silent_node(autojump_clock) -> None:
    class Unanswered(Asker):
        async def broadcast(self, topic, said, *, timeout_s):
            await trio.sleep(timeout_s)

    with trio.fail_after(2 * ANSWER_S_MAX):
        assert (await Unanswered("b").survey.ask(S1)).missing == {"b": NO_ANSWER_REASON}


async def test_a_node_works_once_on_each_question_and_on_a_limited_number() -> None:
    mesh, checked = Asker("b"), []

    async def check(query: int) -> str:
        checked.append(query)
        return ""

    inquiry = Inquiry(mesh, "some", int, str, check, in_lockdown=True)
    for query in ("malformed", 0, *range(QUERIES_MAX + 1)):
        number = query if isinstance(query, int) else 0
        mesh.hear("b", Topic("some-survey", bytes), pack((number, pack(query))))
    async with running_tasks(inquiry.run):
        await wait_all_tasks_blocked()
    assert sorted(checked) == [*range(QUERIES_MAX)]
    assert len(mesh.told) == QUERIES_MAX


def test_members_that_lack_a_feature_are_named_and_dead_ones_on_request() -> None:
    mesh, feature = Asker("b"), Feature(1 << 36)  # No release has this bit yet.
    mesh.view += [a_member("dead", MemberState.DEAD), a_member("left", MemberState.LEFT)]
    assert mesh.members_lacking(Feature.EVENTS, or_dead=True) == []
    assert mesh.members_lacking(feature) == ["a", "b"]
    assert mesh.members_lacking(feature, or_dead=True) == ["a", "b", "dead"]
