"""What works while a thief may be a member. None of it may reveal or change a credential."""

import re
from pathlib import Path
from types import SimpleNamespace

import meshlb
from meshlb.admin.api import ROUTES
from meshlb.cluster.transport.broadcasts import BestEffortBroadcasts, Broadcasts
from meshlb.wire.messages import Broadcast
from meshlb.wire.topics import Topic

TOPICS_AND_INQUIRIES = """
address-clients address-networks address-site addresses addresses-leased addresses-permanent
addresses-taken admin-token
admitted admitted-totals answers backend-close backend-found backend-report backend-sought
backend-state backend-survey backends-serving certificates change client-addresses
configuration configuration-tables configuration-tried connections findings fitness orders outcomes
events override-refused overrides-in-use probe program publications publications-late
events-skipped old-peer publications-last
publications-received publications-start publications-wanted reach-answer reach-question
rebalance-kind-progress rebalance-kinds-report rebalance-progress rebalance-report rebalance-stop
rebalance-survey results-report results-survey retiring room sessions subscriptions time traffic
addresses-rebalance blocks moves sessions-moved
sessions-leaving sessions-watching backend-busy backend-close-streams majority-streak
tunnels unreached waiting wall-clock webhook zone
"""

ADMIN_ROUTES = """
PUT:/v1/pools/{pool}/backends/{backend}/state PUT:/v1/pools/{pool}/state
PUT:/v1/pools/{pool}/backends/{backend}/weight DELETE:/v1/pools/{pool}/backends/{backend}/weight
GET:/v1/pools/{pool}/backends/{backend}/remainder POST:/v1/pools/{pool}/backends/{backend}/move
POST:/v1/pools/{pool}/backends/{backend}/probe POST:/v1/reload GET:/v1/findings GET:/v1/mutes
PUT:/v1/mutes/{target} DELETE:/v1/mutes/{target} POST:/v1/webhook/test GET:/v1/keys
POST:/v1/theft/{key} GET:/v1/listeners GET:/v1/routes GET:/v1/members DELETE:/v1/members/{member}
GET:/v1/heals GET:/ GET:/healthz GET:/readyz GET:/metrics GET:/v1/status GET:/v1/events
GET:/v1/traffic PUT:/v1/state POST:/v1/upgrade POST:/v1/leave POST:/v1/retire GET:/v1/pins
DELETE:/v1/pins GET:/v1/explain GET:/v1/pools GET:/v1/pools/{pool}/results
GET:/v1/pools/{pool}/rollout PUT:/v1/pools/{pool}/rollout GET:/v1/rebalance POST:/v1/rebalance
GET:/v1/pools/{pool}/rebalance POST:/v1/pools/{pool}/rebalance
GET:/v1/addresses/rebalance POST:/v1/addresses/rebalance GET:/v1/pools/{pool}/impact
GET:/v1/blocks POST:/v1/blocks POST:/v1/blocks/lift
DELETE:/v1/rebalance GET:/v1/splits PUT:/v1/splits/{split} DELETE:/v1/splits/{split}
"""

DECLARATION = (
    r'\b(?:Topic|Inquiry)\([^"()]*"([a-z-]+)"[^()]*(?:\)\n(?:#.*\n)+vars.*)?in_lockdown=True'
)


def test_only_the_listed_topics_and_routes_work_in_a_lockdown() -> None:
    sources = (each.read_text() for each in Path(meshlb.__file__).parent.rglob("*.py"))
    found = re.findall(DECLARATION, "".join(each for each in sources if "in_lockdown" in each))
    assert {*found} == {*TOPICS_AND_INQUIRIES.split()}
    assert {f"{it.method}:{it.path}" for it in ROUTES if it.allowed_in_lockdown} == {
        *ADMIN_ROUTES.split()
    }


async def test_an_undeclared_topic_is_neither_sent_nor_handled_nor_acknowledged() -> None:
    topic, passed, refused = Topic("new", int), [], []

    def is_refused(each: Topic) -> bool:
        return not each.is_allowed_in_lockdown

    broadcasts = Broadcasts(lambda *sent: passed.append(sent), lambda: ["b"], is_refused)
    broadcasts.handle(
        topic, lambda *it: passed.append(it), on_refused=lambda *it: refused.append(it)
    )
    broadcasts.receive("b", 1, Broadcast(1, topic.name, topic.pack(7)))
    broadcasts.send_once(topic, 1)
    assert (await broadcasts.broadcast(topic, 2, timeout_s=0)).waiting_for == ("b",)
    link = SimpleNamespace(name="b", has_outbox_space=True, enqueue=passed.append, flush=list)
    BestEffortBroadcasts(lambda: [link], is_refused).post(topic, 3)
    assert (passed, refused) == ([], [("b", 7)])
