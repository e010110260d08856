"""Orders and renews ACME certificates, at one node for the whole cluster.

The certificate authority (CA) may send its challenge to any node. So each certificate's state, an
`Issuance`, is a replicated value: a record on which a majority agrees. The node that holds the
lease in that record takes the order through its steps, and sends the challenge response to the
others. All nodes give the result to their listeners. `acme_schedule` decides when a certificate is
due, and which node may order it. `meshlb.net.acme_client` talks to the CA, in a thread, and is
imported when it is first needed.

The names of a listener start out in one certificate. Names that fail get certificates of their own,
so that each `acme` table of the configuration becomes a tree of certificates. For example, if a
table names a.example and b.example, and b.example fails, the table's own certificate is ordered for
a.example alone. `acme_schedule.shares` divides the names; its first group is those that a
certificate keeps.

Each certificate has a `_maintain` task that repeats `_run_due_step`. When work is due,
`_run_with_lease` takes the lease, and `_order` places the order, answers its challenges, and stores
the certificate. Every read or write of an `Issuance` goes through `_update_state`, which also
updates this node's copy and its listeners.

If a node stops in the middle, its order remains in the record, and the next node continues it.

Spec: protocol/spec/broadcast.md, B16.
"""

import hashlib
import math
import random
import secrets
import threading
from collections.abc import Awaitable, Callable, Iterator, Mapping
from dataclasses import replace
from functools import partial
from typing import Final, NamedTuple, Protocol

import msgpack
import structlog
import trio
lazy from cryptography import x509

from meshlb.cluster.transport.broadcasts import Receipt
from meshlb.config import Settings
from meshlb.config.certificates.dns_challenge import record_name, record_text
from meshlb.config.loader import read_token
from meshlb.config.schema import AcmeSettings
from meshlb.core.configuration import acme_schedule
from meshlb.core.configuration.acme_schedule import (
    SECOND_MS,
    CertificatePair,
    ChallengeResponse,
    Issuance,
    IssuanceTask,
    IssuedCertificates,
)
from meshlb.core.consensus.value import OWN_KEYS, Change, Value
from meshlb.errors import AuthorityError, StoreError, ValuesError
from meshlb.files.disk_threads import in_own_thread
from meshlb.logs.bugs import report_bug
from meshlb.model import NodeName
from meshlb.net.containment import keep_running
from meshlb.records import dataclass
from meshlb.store.values.encrypted_values import KeptValues
from meshlb.views import utc_time
from meshlb.wire.seal import Keyring
from meshlb.wire.topics import Topic
lazy from meshlb.config.schema.acme_dns import AcmeDnsSettings
lazy from meshlb.net.acme_client import Account, AuthorityClient, Order
lazy from meshlb.net.tls.made_certificates import new_key
lazy from meshlb.node.acme.dns_records import DnsRecords


class ExpectedChallenge(NamedTuple):
    """A broadcast of the challenges that the CA is about to check, or of the end of an order."""

    ident: bytes
    """The `ident` of the `acme` table that has the host names."""
    thumbprint: str
    """The thumbprint of the account key."""
    digests: dict[str, bytes]
    """The digest of the expected response, by host name. An empty digest means that the attempt is
    over.
    """


CERTIFICATES: Final = Topic("certificates", ExpectedChallenge, in_lockdown=True)
"""The topic stays in use during a lockdown, while the cluster replaces stolen secrets."""

CERTIFICATE_KEYS: Final = OWN_KEYS + b"certificate "
"""The prefix of the keys of the replicated values; a certificate's `ident` follows."""

FILE: Final = "certificates"
"""The name of the file in the data directory that has this node's copies of those values."""

STARTUP_DELAY_S: Final = 2.0
"""How long after its start a node does not contact the CA: other nodes of its cluster may be
starting too, and the CA may send its challenge to any of them.
"""

REREAD_EVERY_S: Final = 10.0
"""How often a node re-reads a certificate's replicated value, in case it has missed a change."""

DEFER_S: Final = 2 * REREAD_EVERY_S
"""How long a node without a `dns_command` leaves an order to nodes that have one. Then it tries
anyway, so that the failure is reported."""

RETRY_S: Final = 2.0
"""The pause if the replicated value is unavailable, or an order has to wait for another one."""

TELL_S: Final = 5.0
"""How long to wait for the other members to acknowledge the response to a challenge."""

WORKER_DELAY_S: Final = 0.5
"""Extra time for the worker processes of all nodes to learn the response too."""

ORDER_S_MAX: Final = 600.0
"""The time limit for one attempt at an order; it is continued after a pause."""

POLL_S_MIN, POLL_S_MAX = 0.25, 15.0
"""The shortest and longest pause between two polls of an order; the pause doubles each time."""

RETRY_AFTER_S_MAX: Final = 60.0
"""The longest pause between polls that a CA can request with Retry-After."""

VALIDATION_S_MAX: Final = 30.0
"""How long to wait for the CA to validate all names. Those that it has not validated by then are
split off, so that they do not hold up the others.
"""

FAILURE_DETAILS_S_MAX: Final = 15.0
"""How long to wait for the CA to decide on the remaining names after an order has failed."""

NAMES_PER_BROADCAST: Final = 32
"""The number of host names in one broadcast, so that they fit its payload."""

COMPONENT: Final = "automatic certificates"
"""The name of this component in bug reports."""


_log = structlog.get_logger("meshlb.certificates")


class CertificateStore(Protocol):
    """Stores the state of certificates: the cluster's `SharedValues`, or a lone node's file."""

    def clock_ms(self) -> int:
        """Return the time of the clock to which timestamps in the values refer."""
        ...

    async def change[T](self, key: bytes, change: Change[T]) -> T:
        """Read and change a value in one atomic step."""
        ...


@dataclass(frozen=True, slots=True)
class WantedCertificate:
    """A certificate that the configuration asks for; names that fail may be split off from it."""

    acme: AcmeSettings
    challenge: str
    """The type of challenge: `http-01`, `tls-alpn-01` or `dns-01`."""
    hosts: tuple[str, ...]

    @property
    def ident(self) -> bytes:
        """The identifier of the certificate."""
        return self.acme.ident_of(self.hosts)

    def has_ca_of(self, ident: bytes, other: Issuance) -> bool:
        """Return whether `other`, which is stored under `ident`, is known to be from this CA."""
        # The record does not name its CA, but `ident` is a hash of the CA and the hosts.
        hosts = {*other.names.split(), *other.apart.split()}
        return self.acme.ident_of(sorted(hosts)) == ident

    @property
    def dns(self) -> AcmeDnsSettings | None:
        """The settings of the DNS challenge, if that is the one to answer."""
        return self.acme.dns if self.challenge == "dns-01" else None

    @property
    def key(self) -> bytes:
        """The key of the replicated value that holds the certificate's `Issuance`."""
        return CERTIFICATE_KEYS + self.ident

    @property
    def account_key(self) -> bytes:
        """The key of the replicated value that holds the private key of the account at the CA."""
        account = f"{self.acme.directory}\n{self.acme.account_id or ''}".encode()
        return OWN_KEYS + b"account " + hashlib.blake2b(account, digest_size=16).digest()


def wanted_certificates(settings: Settings) -> dict[bytes, WantedCertificate]:
    """Return the certificates that listeners ask for, by the `ident` of their settings."""
    serves_port_80 = any(
        listener.protocol == "http" and listener.tls is None and listener.bind.port == 80
        for listener in settings.listeners
    )
    default_challenge = "http-01" if serves_port_80 else "tls-alpn-01"
    tables = [listener.tls.acme for listener in settings.listeners if listener.tls is not None]
    return {
        acme.ident: WantedCertificate(
            acme,
            "dns-01" if acme.dns else acme.challenge or default_challenge,
            acme.hosts,
        )
        for acme in tables
        if acme is not None
    }


class CertificateIssuer:
    """Obtains and renews all certificates of one node, during one membership in its cluster.

    Attributes:
        tables: one certificate for each `acme` table of the configuration, by `ident`.
        wanted: those, and the certificates of names that were split off from them, by `ident`.
        text_records: the TXT records with which this node's name server answers DNS-01
            challenges, by DNS name.
    """

    def __init__(
        self,
        settings: Settings,
        *,
        values: CertificateStore,
        kept: KeptValues,
        show: Callable[[IssuedCertificates], None],
        tell: Callable[[ExpectedChallenge], Awaitable[Receipt]],
        open_client: Callable[[AcmeSettings, bytes], AuthorityClient] | None = None,
    ) -> None:
        """Give the stored certificates to the listeners; `run` starts to order new ones.

        Args:
            settings: the configuration of this node.
            values: the replicated values of the cluster; `kept` for a node without a cluster.
            kept: this node's copies of those values on its disk.
            show: makes all listeners use certificates and answer challenges.
            tell: broadcasts to all other members, and waits a limited time for their
                acknowledgements.
            open_client: connects to a CA, with the private key of the account.
        """
        self._name = settings.node.name
        self._values = values
        self._local_copies = kept
        self._give_to_listeners = show
        self._broadcast = tell
        self._open_client = open_client or _open_client
        self._random = random.Random(secrets.randbits(64))
        self._issuances: dict[bytes, Issuance] = {}
        """This node's latest copy of each certificate's replicated state, by `ident`."""
        self._responses: dict[str, ChallengeResponse] = {}
        """The latest challenge response for each host name, from a broadcast or from that state."""
        self._wakeups: dict[bytes, trio.Event] = {}
        self._early_retries: dict[bytes, bool] = {}
        """Certificates to retry sooner than planned, each mapped to whether to retry at once."""
        self._contact_unchecked: set[bytes] = set()
        """Certificates whose CA may not know the current contact address yet."""
        self._names_in_progress: set[str] = set()
        """The host names for which this node is talking to a CA now."""
        self._challenged_names: dict[bytes, tuple[str, ...]] = {}
        """The host names whose challenges this node has broadcast, by certificate."""
        self._deferred_at: dict[bytes, float] = {}
        """When this node began to leave a certificate to others; see `DEFER_S`."""
        self._bug_backoffs: dict[bytes, tuple[int, float]] = {}
        """For each certificate: (how many attempts in a row a bug has ended, until when this node
        does not contact the CA). The bug may keep that pause out of the replicated value.
        """
        self.text_records: dict[str, list[str]] = {}
        self._given_to_listeners = acme_schedule.NOTHING_ISSUED
        """The certificates and challenge responses that the listeners were given last."""
        self._wanted_changed = trio.Event()
        self._new_keyring: Keyring | None = None
        """The keyring with which the local copies still have to be re-encrypted, if any."""
        self._first_contact_at = math.inf
        self.tables: dict[bytes, WantedCertificate] = {}
        self.wanted: dict[bytes, WantedCertificate] = {}
        for key, value in kept.items():
            if key.startswith(CERTIFICATE_KEYS):
                self._issuances[key.removeprefix(CERTIFICATE_KEYS)] = _unpack_issuance(value)
        self.use(settings)

    def use(self, settings: Settings) -> None:
        """Obtain the certificates that these settings ask for, from now on.

        Failed orders are retried soon: the cause may have been fixed.
        """
        before = self.wanted
        self.tables = wanted_certificates(settings)
        self._node_settings = settings.node
        self._update_wanted()
        self._contact_unchecked = {*self.wanted}
        for ident in before.keys() & self.wanted.keys():
            settings_changed = before[ident] != self.wanted[ident]
            self._early_retries[ident] = settings_changed or self._early_retries.get(ident, False)
            self._wake(ident)

    def known(self) -> list[tuple[tuple[str, ...], Issuance]]:
        """Return, for each wanted certificate, its host names and its last known state."""
        states = ((wanted.hosts, self._issuances[ident]) for ident, wanted in self.wanted.items())
        return [(acme_schedule.shares(hosts, issuance)[0], issuance) for hosts, issuance in states]

    async def run(self) -> None:
        """Obtain and renew all certificates until cancelled; clients must be served by then."""
        self._first_contact_at = trio.current_time() + STARTUP_DELAY_S
        tasks: dict[bytes, trio.CancelScope] = {}
        async with trio.open_nursery() as nursery:
            nursery.start_soon(keep_running, COMPONENT, self._reencrypt)
            while True:
                self._wanted_changed = trio.Event()
                # Run one `_maintain` task for each wanted certificate.
                for ident in [*tasks.keys() - self.wanted.keys()]:
                    tasks.pop(ident).cancel()
                    self._deferred_at.pop(ident, None)
                    self._early_retries.pop(ident, None)
                    self._wakeups.pop(ident, None)
                    self._bug_backoffs.pop(ident, None)
                for ident in self.wanted.keys() - tasks.keys():
                    tasks[ident] = trio.CancelScope()
                    nursery.start_soon(self._maintain, ident, tasks[ident])
                await self._wanted_changed.wait()

    def seal_with(self, keyring: Keyring) -> None:
        """Re-encrypt the local copies with other secrets soon."""
        self._new_keyring = keyring

    async def _reencrypt(self) -> None:
        while True:
            if (keyring := self._new_keyring) is not None:
                try:
                    await self._local_copies.set_keyring(keyring)
                except StoreError as error:
                    _log.error(
                        "cannot re-encrypt stored certificates: they still need the earlier"
                        " secrets",
                        reason=str(error),
                    )
                else:
                    if self._new_keyring is keyring:  # No newer one has arrived meanwhile.
                        self._new_keyring = None
            await trio.sleep(REREAD_EVERY_S)

    # Messages between members --------------------------------------------------------------

    def receive(self, sender: NodeName, asked: ExpectedChallenge) -> None:
        """Handle a member's broadcast: serve its challenge responses, and re-read the state."""
        ident, thumbprint, digests = asked
        table = self.tables.get(ident)
        if table is None:
            return  # This node's configuration has no such table.
        for name in digests.keys() & {*table.hosts}:
            self._responses[name] = ChallengeResponse(thumbprint, digests[name])
        self._update_listeners()
        for certificate in self._certificates_of(table):
            self._wake(certificate.ident)

    def _wake(self, ident: bytes) -> None:
        self._wakeups.setdefault(ident, trio.Event()).set()

    def _certificates_of(self, table: WantedCertificate) -> Iterator[WantedCertificate]:
        """Yield a table's own certificate, and then all that were split off from it."""
        queue = [table]
        for wanted in queue:  # The list grows during the loop.
            yield wanted
            issuance = self._issuances.setdefault(wanted.ident, Issuance())
            _, *split_off = acme_schedule.shares(wanted.hosts, issuance)
            queue += [replace(wanted, hosts=hosts) for hosts in split_off]

    def _table_of(self, wanted: WantedCertificate) -> WantedCertificate:
        """Return the certificate of the `acme` table from which `wanted` stems, or else itself."""
        return next(
            (table for table in self.tables.values() if wanted in self._certificates_of(table)),
            wanted,
        )

    def _update_wanted(self) -> None:
        """Recompute `wanted` from the tables and the names that were split off."""
        wanted: dict[bytes, WantedCertificate] = {}
        for table in self.tables.values():
            for certificate in self._certificates_of(table):
                wanted.setdefault(certificate.ident, certificate)
        if wanted.keys() != self.wanted.keys():
            self._wanted_changed.set()
        self.wanted = wanted
        self._update_listeners()
        self._forget_unwanted()

    def _forget_unwanted(self) -> None:
        """Forget certificates that are no longer wanted, served or stored on this node's disk."""
        served = {
            pair.chain for table in self.tables.values() for pair in self._pairs_to_serve(table)
        }
        for ident in self._issuances.keys() - self.wanted.keys():
            is_on_disk = self._local_copies.get(CERTIFICATE_KEYS + ident) is not None
            if not (is_on_disk or ident in self._wakeups or self._issuances[ident].chain in served):
                del self._issuances[ident]

    def _update_listeners(self) -> None:
        """Give the listeners the certificates and challenge responses, if these have changed."""
        pairs = {ident: self._pairs_to_serve(table) for ident, table in self.tables.items()}
        responses = self._challenge_responses()
        self.text_records = self._text_records(responses)
        # DNS-01 challenges are not answered by the listeners.
        listener_hosts = {
            name for table in self.tables.values() if not table.dns for name in table.hosts
        }
        issued = IssuedCertificates(
            {ident: table_pairs for ident, table_pairs in pairs.items() if table_pairs},
            {name: response for name, response in responses.items() if name in listener_hosts},
        )
        if issued != self._given_to_listeners:
            self._give_to_listeners(issued)
            self._given_to_listeners = issued

    def _text_records(
        self, responses: Mapping[str, tuple[ChallengeResponse, ...]]
    ) -> dict[str, list[str]]:
        """Return the TXT records to serve; a domain and its wildcard share one name."""
        records: dict[str, list[str]] = {}
        for table in self.tables.values():
            if table.dns is not None and table.dns.by == "nodes":
                for host in table.hosts:
                    texts = records.setdefault(record_name(host, table.dns.alias), [])
                    texts += [
                        record_text(response.digest)
                        for response in responses.get(host, ())
                        if response.digest
                    ]
        return records

    def _pairs_to_serve(self, table: WantedCertificate) -> tuple[CertificatePair, ...]:
        """Return the chains and keys that listeners serve for the host names of a table."""
        states = [
            self._issuances[certificate.ident] for certificate in self._certificates_of(table)
        ]
        issued = [issuance for issuance in states if issuance.chain]
        now_ms = self._local_copies.clock_ms()
        valid = [issuance for issuance in issued if now_ms < issuance.ends_ms]
        covered = {name for issuance in valid for name in issuance.names.split()}
        pairs = [CertificatePair(issuance.chain, issuance.key) for issuance in issued]

        # For names without a valid certificate, use other certificates that cover them. Clients may
        # not trust those of another CA, such as a staging one, so these get no further names.
        uncovered = {*table.hosts} - covered
        others = self._issuances
        of_this_ca = [
            other for ident, other in others.items() if uncovered and table.has_ca_of(ident, other)
        ]
        for other in acme_schedule.stand_ins(uncovered, others.values(), now_ms, of_this_ca):
            names = {*other.names.split()}
            is_limited = other not in of_this_ca and not names.isdisjoint(covered)
            limited_to = tuple(sorted(names - covered)) if is_limited else ()
            pairs.append(CertificatePair(other.chain, other.key, limited_to))
            covered |= names
        return tuple(dict.fromkeys(pairs))

    def _challenge_responses(self) -> dict[str, tuple[ChallengeResponse, ...]]:
        """Return the responses to all current challenges by host name, the latest last."""
        found: list[tuple[str, ChallengeResponse]] = []
        for _, issuance in self.known():
            if not issuance.order or not issuance.thumbprint:
                continue  # No challenge is pending.
            found += [
                (host, ChallengeResponse(issuance.thumbprint, digest))
                for host, digest in issuance.digests.items()
                if digest
            ]
        found += [(name, response) for name, response in self._responses.items() if response.digest]

        # Group by name. A repeated response moves to the end.
        by_name: dict[str, tuple[ChallengeResponse, ...]] = {}
        for name, response in found:
            by_name[name] = (
                *(other for other in by_name.get(name, ()) if other != response),
                response,
            )
        return by_name

    async def _broadcast_challenges(
        self, wanted: WantedCertificate, thumbprint: str, digests: Mapping[str, bytes]
    ) -> None:
        """Broadcast challenge responses, which also makes the members re-read the state."""
        ident = self._table_of(wanted).ident
        pairs = [*digests.items()]
        for start in range(0, len(pairs), NAMES_PER_BROADCAST):
            batch = dict(pairs[start : start + NAMES_PER_BROADCAST])
            receipt = await self._broadcast(ExpectedChallenge(ident, thumbprint, batch))
            if receipt.waiting_for:
                _log.warning(
                    "some members have not confirmed the ACME challenge; ordering anyway",
                    members=receipt.waiting_for,
                )

    # The replicated state ------------------------------------------------------------------

    async def _update_state(
        self, wanted: WantedCertificate, step: Callable[[Issuance, int], Issuance | None]
    ) -> Issuance | None:
        """Apply `step` to a certificate's replicated state, and update this node's copies.

        `step` gets the state and the time in milliseconds, and returns the new state, or None to
        make no change. Its result is returned.

        Raises:
            ValuesError, StoreError: the state cannot be changed now.
        """

        def apply_step(stored: Value | None) -> tuple[Value | None, tuple[Issuance, bool]]:
            """Return (the value to store, (the resulting state, whether `step` gave one))."""
            if stored is None:
                # A non-voter that is cut off finds no value, and a cluster may have lost its
                # values. The certificate on this node's disk has to stay in use then.
                stored = self._local_copies.get(wanted.key)
            before = Issuance() if stored is None else _unpack_issuance(stored)
            after = step(before, self._values.clock_ms())
            if after is None or after == before:
                return stored, (before, after is not None)
            return Value(acme_schedule.pack(after), after.kept_until_ms), (after, True)

        state, is_accepted = await self._values.change(wanted.key, apply_step)
        ident = wanted.ident
        if ident in self.wanted and (state != self._issuances[ident]):
            self._adopt_state(ident, state)
            if self._local_copies is not self._values:  # A lone node has just written its file.
                value = Value(acme_schedule.pack(state), state.kept_until_ms)
                await self._local_copies.change(wanted.key, lambda _: (value, None))
        return state if is_accepted else None

    def _adopt_state(self, ident: bytes, state: Issuance) -> None:
        """Take over a certificate's replicated state, and update the listeners."""
        before = self._issuances[ident]
        self._issuances[ident] = state
        if state.digests != before.digests:
            for name in before.digests:
                self._responses.pop(name, None)
            for name, digest in state.digests.items():
                self._responses[name] = ChallengeResponse(state.thumbprint, digest)
        self._update_wanted()
        if state.chain and state.chain != before.chain:
            _log.info(
                "now serving a new certificate, whose validity ends on this date",
                names=state.names.split(),
                ends=_format_time(state.ends_ms),
            )

    async def _maintain(self, ident: bytes, scope: trio.CancelScope) -> None:
        """Keep one certificate up to date until `scope` is cancelled."""
        has_run = False

        async def repeat_steps() -> None:
            nonlocal has_run
            if has_run:
                # A bug has ended the last run, so the listeners may lack a new certificate.
                self._update_wanted()
            has_run = True
            while (wanted := self.wanted.get(ident)) is not None:
                wakeup = self._wakeups[ident] = trio.Event()
                wait_s = await self._run_due_step(wanted)
                with trio.move_on_after(min(max(wait_s, 0.0), REREAD_EVERY_S)):
                    await wakeup.wait()

        with scope:
            if ident not in self.wanted:
                return  # The certificate was removed while this task was waiting to run.
            names = acme_schedule.shares(self.wanted[ident].hosts, self._issuances[ident])[0]
            now_ms = self._local_copies.clock_ms()
            if not acme_schedule.stand_ins(names, self._issuances.values(), now_ms):
                _log.warning("serving a self-signed certificate until one is issued", names=names)
            await keep_running(COMPONENT, repeat_steps)

    async def _run_due_step(self, wanted: WantedCertificate) -> float:
        """Perform the next step if it is due; return the seconds until the next check."""
        tables = self.tables
        retry_at_once = self._early_retries.get(wanted.ident)
        checks_contact = wanted.ident in self._contact_unchecked

        def reschedule(state: Issuance, at_ms: int) -> Issuance:
            if checks_contact and state.chain and state.contact != (wanted.acme.contact or ""):
                # Poll the CA now: that also updates the contact address.
                state = replace(state, ask_ms=at_ms)
            if retry_at_once is None:
                return state
            return acme_schedule.shorten_backoff(state, at_ms, at_once=retry_at_once)

        try:
            issuance = await self._update_state(wanted, reschedule)
            assert issuance is not None
            if self.tables is tables:  # Otherwise a reload has asked for both again meanwhile.
                self._early_retries.pop(wanted.ident, None)
                self._contact_unchecked.discard(wanted.ident)
            now_ms = self._values.clock_ms()
            step = acme_schedule.next_step(issuance, self._name, now_ms)
            if step.task is IssuanceTask.WAIT:
                self._deferred_at.pop(wanted.ident, None)
                return (step.at_ms - now_ms) / SECOND_MS

            _, backoff_until = self._bug_backoffs.get(wanted.ident, (0, -math.inf))
            delay_s = max(self._first_contact_at, backoff_until) - trio.current_time()
            if delay_s > 0:
                return delay_s
            if self._leaves_to_others(wanted):
                return RETRY_S
            names = {*acme_schedule.shares(wanted.hosts, issuance)[0]}
            # Two orders for one name at a time would give that name two valid responses.
            if self._names_in_progress & names:
                return RETRY_S

            self._names_in_progress |= names
            try:
                has_run = await self._run_with_lease(wanted, step.task)
            except ValuesError, StoreError:
                raise
            except Exception:
                self._back_off_after_bug(wanted.ident)
                raise
            finally:
                self._names_in_progress -= names
            return 0.0 if has_run else RETRY_S
        except (ValuesError, StoreError) as error:
            _log.info(
                "cannot read or update the cluster's ACME certificates; retrying", reason=str(error)
            )
            return RETRY_S

    def _back_off_after_bug(self, ident: bytes) -> None:
        """Pause this certificate's orders after a bug, as if the CA had refused one.

        CAs allow only a few orders for the same names.
        """
        failures, _ = self._bug_backoffs.get(ident, (0, 0.0))
        pause_s = acme_schedule.PAUSES_S[min(failures, len(acme_schedule.PAUSES_S) - 1)]
        self._bug_backoffs[ident] = failures + 1, trio.current_time() + pause_s

    def _leaves_to_others(self, wanted: WantedCertificate) -> bool:
        """Return whether this node lacks a `dns_command`, and still waits for a node with one."""
        if (
            wanted.dns is None
            or wanted.dns.by != "command"
            or self._node_settings.dns_command is not None
        ):
            return False
        now = trio.current_time()
        return now < self._deferred_at.setdefault(wanted.ident, now) + DEFER_S

    async def _run_with_lease(self, wanted: WantedCertificate, task: IssuanceTask) -> bool:
        """Take the lease, and perform `task`; return False if another node holds the lease."""
        # `held` returns the state with the lease taken by this node, or None if another has it.
        issuance = await self._update_state(
            wanted, lambda state, at_ms: acme_schedule.held(state, self._name, at_ms)
        )
        if issuance is None:
            return False

        store_error: ValuesError | StoreError | None = None
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._renew_lease, wanted, nursery.cancel_scope)
            try:
                await self._attempt(wanted, issuance, task)
            except (ValuesError, StoreError) as error:  # Keep it out of an `ExceptionGroup`.
                store_error = error
            nursery.cancel_scope.cancel()
        if store_error is not None:
            raise store_error

        # Members that receive an empty digest forget the challenge response, and re-read the state.
        challenged_names = self._challenged_names.pop(wanted.ident, wanted.hosts[:1])
        thumbprint = self._issuances.get(wanted.ident, issuance).thumbprint
        await self._broadcast_challenges(wanted, thumbprint, dict.fromkeys(challenged_names, b""))
        return True

    async def _attempt(
        self, wanted: WantedCertificate, issuance: Issuance, task: IssuanceTask
    ) -> None:
        """Perform `task`. An error of the CA, or a bug, is recorded as a failed attempt."""
        try:
            if task is IssuanceTask.ORDER:
                await self._order(wanted, issuance)
            else:
                await self._poll_renewal_time(wanted, issuance)
            self._bug_backoffs.pop(wanted.ident, None)
        except AuthorityError as error:
            if error.ends_order or issuance.failures + 1 >= acme_schedule.PERSISTENT_FAILURES:
                # Recording this failure drops the order, and with it the list of its DNS records.
                await self._remove_records(wanted)
            await self._record_failure(wanted, error)
        except ValuesError, StoreError:
            raise
        except Exception as error:
            report_bug(COMPONENT, "internal error while ordering a certificate")
            self._back_off_after_bug(wanted.ident)
            await self._record_failure(wanted, AuthorityError(repr(error), ends_order=True))
            self._update_wanted()  # The certificate may have been issued all the same.

    async def _renew_lease(self, wanted: WantedCertificate, ordering: trio.CancelScope) -> None:
        """Renew this node's lease on the certificate; cancel `ordering` if the lease is lost."""
        while True:
            await trio.sleep(acme_schedule.LEASE_MS / SECOND_MS / 3)
            try:
                renewed = await self._update_state(
                    wanted, self._only_as_holder(lambda state, _: state)
                )
            except ValuesError, StoreError:
                renewed = None
            if renewed is None:
                ordering.cancel()
                return

    def _only_as_holder(
        self, step: Callable[[Issuance, int], Issuance]
    ) -> Callable[[Issuance, int], Issuance | None]:
        """Wrap `step` so that it runs only while this node holds the lease, and renews that."""

        def change(state: Issuance, at_ms: int) -> Issuance | None:
            if state.holder != self._name:
                return None
            renewed = acme_schedule.held(state, self._name, at_ms)
            return None if renewed is None else step(renewed, at_ms)

        return change

    # Communication with the CA -------------------------------------------------------------

    async def _connect_to_ca(self, wanted: WantedCertificate) -> AuthorityClient:
        """Return a client for the cluster's account, which is created on first use."""
        # The new key is stored only if the cluster has no account key yet.
        candidate = Value(new_key())
        key = await self._values.change(
            wanted.account_key,
            lambda stored: (stored or candidate, (stored or candidate).data),
        )
        return await _in_thread(partial(self._open_client, wanted.acme, key))

    async def _order(self, wanted: WantedCertificate, issuance: Issuance) -> None:
        """Obtain a certificate, continuing the pending order if there is one."""
        client = await self._connect_to_ca(wanted)
        try:
            order, issuance = await self._resume_or_place_order(client, wanted, issuance)
            deadline = trio.current_time() + ORDER_S_MAX
            while order.status not in ("valid", "invalid"):
                if order.status == "pending":
                    challenges_started_at = trio.current_time()
                    await self._answer_challenges(client, wanted, order)
                    # That time does not count, since DNS has its own time limits.
                    deadline += trio.current_time() - challenges_started_at
                elif order.status == "ready":
                    await _in_thread(partial(client.finalize, order, issuance.order_key))
                order = await self._poll_order(client, order, deadline)
            if order.status == "invalid":
                raise await self._why_order_failed(client, order)
            chain = await _in_thread(partial(client.download, order))
            await self._remove_records(wanted)
            await self._store_certificate(wanted, order, CertificatePair(chain, issuance.order_key))
        finally:
            client.close()

    async def _resume_or_place_order(
        self, client: AuthorityClient, wanted: WantedCertificate, issuance: Issuance
    ) -> tuple[Order, Issuance]:
        """Return the pending order if it is still usable, or else a new one; and the state."""
        if issuance.order:
            try:
                order = await _in_thread(partial(client.look, issuance.order))
            except AuthorityError as error:
                if not error.ends_order:
                    raise
            else:
                if order.status != "invalid":
                    _log.info(
                        "resuming a certificate order", names=order.names, status=order.status
                    )
                    return order, issuance
            # The pending order has failed.
            await self._remove_records(wanted)
        key = new_key()
        names = acme_schedule.shares(wanted.hosts, issuance)[0]
        order = await _in_thread(partial(client.order, names, predecessor=issuance.chain))
        event = "certificate order placed; awaiting issuance by this authority"
        _log.info(event, names=names, by=wanted.acme.directory)

        def record_order(state: Issuance, _: int) -> Issuance:
            digests = {names[0]: b""}  # No challenge is known yet.
            state = replace(state, contact=wanted.acme.contact or "")
            return replace(state, order=order.url, order_key=key, digests=digests)

        return order, await self._update_as_holder(wanted, record_order)

    async def _poll_order(self, client: AuthorityClient, order: Order, deadline: float) -> Order:
        """Poll an order until its status changes.

        Raises:
            AuthorityError: `deadline` has passed, or the CA has validated only some names in time.
        """
        pause_s = POLL_S_MIN
        validation_deadline = trio.current_time() + VALIDATION_S_MAX
        while True:
            await trio.sleep(max(pause_s, min(client.retry_after_s or 0.0, RETRY_AFTER_S_MAX)))
            polled = await _in_thread(partial(client.look, order.url))
            if polled.status != order.status:
                return polled
            if trio.current_time() > deadline:
                raise AuthorityError(
                    "the authority is slow to respond; the order will be checked again later"
                )
            if order.status == "pending" and trio.current_time() > validation_deadline:
                validation_deadline = math.inf  # This is checked only once.
                # `refusal` also returns the names that the CA has not decided on yet.
                _, pending_names = await _in_thread(partial(client.refusal, order))
                if len(pending_names) < len(order.names):
                    reason = f"the authority has not finished validating {', '.join(pending_names)}"
                    raise AuthorityError(reason, ends_order=True, blamed=pending_names)
            pause_s = min(2 * pause_s, POLL_S_MAX)

    async def _why_order_failed(self, client: AuthorityClient, order: Order) -> AuthorityError:
        """Return why an order has failed, once the CA has decided on all of its names."""
        pause_s = POLL_S_MIN
        deadline = trio.current_time() + FAILURE_DETAILS_S_MAX
        while True:
            refusal, pending_names = await _in_thread(partial(client.refusal, order))
            if not pending_names or trio.current_time() > deadline:
                return refusal
            await trio.sleep(pause_s)
            pause_s *= 2

    async def _answer_challenges(
        self, client: AuthorityClient, wanted: WantedCertificate, order: Order
    ) -> None:
        """Make all nodes answer the upcoming challenges, and then have the CA check them."""
        challenges = await _in_thread(partial(client.questions, order, wanted.challenge))
        if not challenges:
            return
        thumbprint = client.thumbprint
        digests = {challenge.name: challenge.digest for challenge in challenges}
        if wanted.dns is not None:
            # A name that was not ordered must not be passed to the user's `dns_command`.
            if not digests.keys() <= {*wanted.hosts}:
                reason = "the authority asks for proof of a name that was not ordered"
                raise AuthorityError(reason, ends_order=True)
            # The CA may still be checking records of the node that began the order.
            digests = self._published_digests(wanted) | digests
        await self._update_as_holder(
            wanted, lambda state, _: replace(state, thumbprint=thumbprint, digests=digests)
        )
        self._challenged_names[wanted.ident] = tuple(digests)
        await self._broadcast_challenges(wanted, thumbprint, digests)
        if (records := self._external_dns(wanted)) is not None:
            await records.publish(digests)
        await trio.sleep(WORKER_DELAY_S)
        for challenge in challenges:
            await _in_thread(partial(client.answer, challenge))

    def _external_dns(self, wanted: WantedCertificate) -> DnsRecords | None:
        """Return the updater of other name servers; None if the nodes answer the challenge."""
        if wanted.dns is None or wanted.dns.by == "nodes":
            return None
        return DnsRecords(wanted.dns, self._node_settings.dns_command)

    def _published_digests(self, wanted: WantedCertificate) -> dict[str, bytes]:
        """Return the digests that any node has published for the pending order, by host name."""
        digests = self._issuances[wanted.ident].digests
        return {name: digests[name] for name in wanted.hosts if digests.get(name)}

    async def _remove_records(self, wanted: WantedCertificate) -> None:
        """Remove the order's DNS records, before the replicated state forgets which they are."""
        if (records := self._external_dns(wanted)) is not None:
            await records.remove(self._published_digests(wanted))

    async def _store_certificate(
        self, wanted: WantedCertificate, order: Order, pair: CertificatePair
    ) -> None:
        begins_ms, ends_ms = _lifetime(pair.chain)
        validity = {"begins_ms": begins_ms, "ends_ms": ends_ms}
        draw = self._random.random()
        names = order.names
        issuance = await self._update_as_holder(
            wanted,
            lambda state, at_ms: acme_schedule.issued(
                state, pair, names, at_ms, draw=draw, **validity
            ),
        )
        _log.info(
            "certificate issued; it will be renewed on this date",
            names=names,
            renewed=_format_time(issuance.renew_ms),
        )

    async def _update_as_holder(
        self, wanted: WantedCertificate, step: Callable[[Issuance, int], Issuance]
    ) -> Issuance:
        """Apply `step` as the holder of the lease; raise `ValuesError` if the lease is lost."""
        issuance = await self._update_state(wanted, self._only_as_holder(step))
        if issuance is None:
            raise ValuesError("TRYAGAIN", "another node has taken over the certificate order")
        return issuance

    async def _poll_renewal_time(self, wanted: WantedCertificate, issuance: Issuance) -> None:
        """Poll the CA for its suggested renewal time (ARI); update a changed contact address."""
        renew_ms, ask_after_s = None, None
        contact = issuance.contact
        try:
            client = await self._connect_to_ca(wanted)
            try:
                if (wanted.acme.contact or "") != contact:
                    # Only this needs the account; the poll itself does not.
                    await _in_thread(client.sign_in)
                    contact = wanted.acme.contact or ""
                renewal = await _in_thread(partial(client.renewal, issuance.chain))
            finally:
                client.close()
        except AuthorityError as error:
            _log.info(
                "cannot get a suggested renewal time (ARI) from the certificate authority",
                reason=str(error),
            )
        else:
            ask_after_s = renewal.ask_after_s
            renew_ms = None if renewal.at is None else round(renewal.at * SECOND_MS)
            if renewal.see:  # The URL of an explanation.
                names = issuance.names.split()
                _log.info(
                    "the certificate authority gave an explanation for the renewal time",
                    names=names,
                    see=renewal.see,
                )

        def record_result(state: Issuance, at_ms: int) -> Issuance:
            state = replace(state, contact=contact)
            return acme_schedule.advised(state, at_ms, renew_ms=renew_ms, ask_after_s=ask_after_s)

        await self._update_as_holder(wanted, record_result)

    # Failures ------------------------------------------------------------------------------

    async def _record_failure(self, wanted: WantedCertificate, error: AuthorityError) -> None:
        """Record a failure, so that all nodes back off, and split off the names that caused it."""
        issuance = self._issuances.get(wanted.ident, Issuance())
        names, *_ = acme_schedule.shares(wanted.hosts, issuance)
        split_off: tuple[str, ...] = ()
        # An error of the CA's own counts as a refusal of names only if it persists. `blamed` has
        # the names that the CA refuses: empty if it does not say which, and None if the error is
        # not about names. `outcasts` returns these names, or half of all if none is blamed.
        is_refusal = error.was_reached or issuance.failures >= acme_schedule.PERSISTENT_FAILURES
        if error.blamed is not None and is_refusal:
            split_off = acme_schedule.outcasts(names, error.blamed)

        def fail(state: Issuance, at_ms: int) -> Issuance:
            return acme_schedule.failed(
                state,
                str(error),
                at_ms,
                was_reached=error.was_reached,
                ends_order=error.ends_order,
                retry_after_s=error.retry_after_s,
            )

        def leave_out(state: Issuance, at_ms: int) -> Issuance:
            # If no name was blamed, the split is a bisection, and the remaining half waits too.
            if not error.blamed:
                return acme_schedule.without(fail(state, at_ms), split_off)
            return acme_schedule.without(state, split_off, soon_ms=at_ms)

        if split_off:
            # The split-off names get a state of their own, and the failure is recorded there.
            # `inherited` lets the present certificate serve them until they have another one.
            split_certificate = replace(wanted, hosts=split_off)
            after = await self._update_state(
                split_certificate,
                lambda state, at: fail(acme_schedule.inherited(state, issuance, split_off), at),
            )
            await self._update_state(wanted, self._only_as_holder(leave_out))
        else:
            after = await self._update_state(wanted, self._only_as_holder(fail))
        retry_in_s = (
            0.0 if after is None else (after.retry_ms - self._values.clock_ms()) / SECOND_MS
        )
        _log.error(
            "certificate order failed",
            names=split_off if error.blamed and split_off else names,
            reason=str(error),
            again_in_s=round(retry_in_s),
        )


def _unpack_issuance(value: Value) -> Issuance:
    try:
        return acme_schedule.unpack(value.data)
    except ValueError, TypeError, msgpack.UnpackException:
        _log.error("the stored state of an ACME certificate is unreadable; starting over")
        return Issuance()


async def _in_thread[T](call: Callable[[], T]) -> T:
    """Run `call` in a thread that is abandoned on cancellation, as the authority may be slow."""
    loop_thread = threading.current_thread()

    def outside_loop() -> T:
        if threading.current_thread() is loop_thread:
            # `in_own_thread` falls back to the event loop, which a slow CA would block.
            raise AuthorityError("this node cannot start a thread", was_reached=False)
        return call()

    return await in_own_thread(outside_loop, abandon_on_cancel=True)


def _open_client(acme: AcmeSettings, key: bytes) -> AuthorityClient:
    """Connect to the CA; call it in a thread, as it imports large modules and blocks."""
    binding = None  # The external account binding (RFC 8555 7.3.4), if the CA requires one.
    if acme.account_id is not None and acme.account_key_file is not None:
        try:
            binding = acme.account_id, read_token(acme.account_key_file)
        except ValueError as error:
            raise AuthorityError(str(error), was_reached=False) from error
    return AuthorityClient(
        Account(
            acme.directory,
            key,
            contact=acme.contact,
            accepts_terms=acme.accept_terms,
            ca_file=acme.ca_file,
            binding=binding,
        )
    )


def _lifetime(chain: bytes) -> tuple[int, int]:
    """Return a certificate's (notBefore, notAfter), in milliseconds since 1970."""
    try:
        leaf = x509.load_pem_x509_certificates(chain)[0]
    except ValueError as error:
        raise AuthorityError(
            "the authority returned an invalid certificate", ends_order=True
        ) from error
    times = leaf.not_valid_before_utc, leaf.not_valid_after_utc
    begins_ms, ends_ms = (round(time.timestamp() * SECOND_MS) for time in times)
    return begins_ms, ends_ms


def _format_time(at_ms: int) -> str:
    return f"{utc_time(at_ms / SECOND_MS):%Y-%m-%d %H:%M} UTC"
