"""Whoever waits for another part of the cluster waits longer than that part may take."""

import pytest

from meshlb.admin.commands import keys
from meshlb.cli import client
from meshlb.cli.steer import rolling_upgrade
from meshlb.cluster import asking, mesh
from meshlb.cluster.backends import lookup
from meshlb.cluster.pins import anti_entropy, initial_sync, replication
from meshlb.cluster.transport import broadcasts, link, links
from meshlb.core.affinity import backend_chooser
from meshlb.core.affinity.pins import version_pins
from meshlb.core.consensus import leases, majority_watch, proposer, upkeep
from meshlb.core.membership import majority
from meshlb.core.membership.timings import PROFILES
from meshlb.core.pins import backup, claimer, local_pins, primary, replica, slots, unconfirmed
from meshlb.net.sockets import tcp
from meshlb.node.config import pushing
from meshlb.node.upgrade import obstacles, on_request, upgrading
from meshlb.redis.clients import liveness
from meshlb.redis.clients import server as redis_server
from meshlb.redis.transactions import multi_key_commit
from meshlb.store import disk_queue
from meshlb.workers import supervisor

TRAVEL_S = 0.05
"""A round trip between two healthy, busy members."""

CLAIM_S, CHANGE_S = claimer.CLAIM_TIMEOUT_S, proposer.CHANGE_TIMEOUT_S
DIAL_S = links.CONNECT_TIMEOUT_S + links.HANDSHAKE_TIMEOUT_S

NESTED = {
    "a command outlasts the checks before an upgrade": (
        rolling_upgrade.REQUEST_TIMEOUT_S,
        on_request.CHECK_S_MAX,
    ),
    "those checks outlast the installed program": (on_request.CHECK_S_MAX, obstacles.PROGRAM_S_MAX),
    "a member is given up after its old process could resume": (
        rolling_upgrade.DEAD_S_MAX,
        upgrading.READY_S_MAX,
    ),
    "a claim outlasts its latest hedge": (
        CLAIM_S,
        slots.BUSY_TIMEOUT_S + primary.AGREEMENT_TIMEOUT_S + TRAVEL_S,
    ),
    "a busy primary gets more time than a silent one": (
        slots.BUSY_TIMEOUT_S,
        slots.SILENT_TIMEOUT_S,
    ),
    "a primary gives up on a backup without a stream before the claimer hedges": (
        slots.SILENT_TIMEOUT_S,
        slots.SUSPECTED_TIMEOUT_S + TRAVEL_S,
    ),
    "a claim is repeated while its pin is being made": (
        primary.AGREEMENT_TIMEOUT_S,
        slots.BUSY_TIMEOUT_S + claimer.RESEND_AFTER_S + TRAVEL_S,
    ),
    "a pin is held until its primary has announced it": (
        backup.HOLD_TIMEOUT_S,
        primary.AGREEMENT_TIMEOUT_S + replication.COALESCE_S + backup.RECENT_S,
    ),
    "a proposal is remembered while it may be held": (
        unconfirmed.UNCONFIRMED_TTL_S,
        link.RECEIVE_TIMEOUT_S + backup.HOLD_TIMEOUT_S,
    ),
    "a local pin outlasts the next claim of its move": (
        local_pins.LOCAL_PIN_S,
        replica.CONFIRM_EVERY_S + CLAIM_S,
    ),
    "a move is claimed for longer than a barrier may wait": (
        replica.MOVE_RETRY_S_MAX,
        anti_entropy.EXPEDITED_S_MAX + slots.EXCUSED_WAIT_S_MAX,
    ),
    "hashing outlasts the next claim": (claimer.EXPECT_NO_AGREEMENT_S, CLAIM_S),
    "an inquiry outlasts the claims of its request": (
        backend_chooser.UNKNOWN_ID_TTL_S,
        3 * CLAIM_S,
    ),
    "a version pin outlasts a lost update": (
        version_pins.NEW_SESSION_TTL_S,
        CLAIM_S + anti_entropy.COMPARE_EVERY_S,
    ),
    "a leave outlasts a pin and its acknowledgement": (
        mesh.FLUSH_S_MAX,
        primary.AGREEMENT_TIMEOUT_S + replication.ACK_DELAY_S + TRAVEL_S,
    ),
    "a stream outlasts two keep-alives": (link.RECEIVE_TIMEOUT_S, 2 * link.KEEPALIVE_S),
    "an idle Redis client outlasts eight lost probes": (
        redis_server.DEAD_CLIENT_TIMEOUT_S,
        liveness.KEEPALIVE_S + 8 * tcp.KEEPALIVE_EVERY_S,
    ),
    "a join outlasts a connect": (initial_sync.DISCOVERY_S_MAX, links.CONNECT_TIMEOUT_S),
    "a join outlasts a handshake": (initial_sync.CONNECT_WAIT_S_MAX, DIAL_S),
    "a change outlasts a lease and a lost request": (
        CHANGE_S,
        leases.LEASE_S + proposer.RESEND_S + proposer.BACKOFF_S_MAX,
    ),
    "a read lease outlasts two renewals": (leases.LEASE_S, 2 * leases.RENEW_AFTER_S + TRAVEL_S),
    "a deletion outlasts a change": (upkeep.FORGET_AFTER_S, CHANGE_S),
    "a transaction outlasts a lease and a lost request": (
        multi_key_commit.UNDECIDED_S_MAX,
        leases.LEASE_S + proposer.RESEND_S,
    ),
    "a push outlasts a change and a read": (pushing.COMMIT_S_MAX, 2 * CHANGE_S),
    "a question is repeated in time": (asking.ANSWER_S_MAX, asking.REPEAT_S + TRAVEL_S),
    "a command outlasts a change and its broadcast": (
        client.TIMEOUT_S,
        CHANGE_S + broadcasts.TIMEOUT_S,
    ),
    "a command outlasts a slow disk and a late member": (
        client.CHANGE_TIMEOUT_S,
        disk_queue.COMMAND_WAIT_S_MAX + 2 * keys.ACK_S_MAX + asking.ANSWER_S_MAX,
    ),
    "a command outlasts its questions to the members": (
        client.TIMEOUT_S,
        keys.ACK_S_MAX + asking.ANSWER_S_MAX + lookup.ANSWER_S_MAX,
    ),
    "the pause of a worker outlasts a claim and a move": (
        supervisor.PAUSE_ANSWER_S_MAX,
        2 * CLAIM_S,
    ),
    "an upgrade outlasts a join with a stalled pull": (
        upgrading.READY_S_MAX,
        initial_sync.CONNECT_WAIT_S_MAX
        + replication.PULL_STALL_S * (2**replication.STALLS_MAX - 1),
    ),
    "an upgrade outlasts the release of its workers": (
        upgrading.GOODBYE_S_MAX,
        supervisor.RELEASE_S_MAX,
    ),
}
"""The outer time-out, and the sum of those within it."""

for name, timings in PROFILES.items():
    NESTED |= {
        f"{name}: a probe outlasts a direct and a relayed ping": (
            timings.probe_interval_s,
            2 * timings.ping_timeout_s,
        ),
        f"{name}: a suspicion outlasts a pause and a probe": (
            timings.suspicion_s,
            timings.pause_s + timings.probe_interval_s,
        ),
        f"{name}: the majority outlasts a lost renewal": (
            timings.suspicion_s,
            2 * timings.suspicion_s / majority.RENEWALS_PER_LEASE + timings.ping_timeout_s,
        ),
        f"{name}: a move is claimed until its primary is replaced": (
            replica.MOVE_RETRY_S_MAX,
            timings.suspicion_s * timings.suspicion_stretch + CLAIM_S,
        ),
        f"{name}: a refusal outlasts the next dial": (
            initial_sync.REFUSAL_TTL_S,
            timings.contact_max_s + DIAL_S,
        ),
        f"{name}: a member dials again before it gives up its cluster": (
            majority_watch.ABANDON_CLUSTER_AFTER_S,
            timings.contact_max_s + links.CONNECT_TIMEOUT_S,
        ),
    }


@pytest.mark.parametrize("rule", NESTED)
def test_time_outs_nest(rule: str) -> None:
    outer_s, inner_s = NESTED[rule]
    assert outer_s > inner_s
