"""A hot upgrade: a new process continues as this node, with its sockets and its connections.

The old and the new process send these messages, in this order. A row without the name of a message
says what the process does in between.

    new   hello     it runs, has a valid configuration, and is the same node
                    (or `faults` if not)
    old             stops accepting clients, sends the cluster all that it knows, closes its store
    old   sockets   its listening sockets, and the state of the node, see `handoff`
    old   earlier   a `control_channel` to each of its processes; only if `hello`
                    names the version of these channels
    old   watched   which process the node's supervisor watches, see `supervision.signals`
    old   redis     its Redis clients, see `redis.upgrade.client_handover`
    old   flows …   its UDP flows, see `proxy.upgrade.flow_handover`
    new             opens the store, joins, and accepts clients once its table is in sync
    new   ready     the number of its processes that serve clients
    old   line …    the sockets over which connections move, see `proxy.upgrade.handover`; each
                    old and each new process that serves clients gets at least one
    old   earlier   control channels to the processes that former upgrades have left
    old   done      once nothing is left that could move
    new   goodbye   it owns everything now
                    (or `faults`, at any time: why it cannot continue)

Until `ready` the old process can resume: it reopens its store and continues to serve with
everything that it has. If the new process ends later, the old one can still do so, but without the
connections that have moved by then.

In the old process, `Upgrader.start` runs up to `hello`, and `Successor.take_over` from `sockets`
on. The new process uses `NodeHandoff`: `request_sockets` sends `hello`, and `take_connections` runs
from `ready` on. Each message is an `FdMessage`, with a name (`what`), a `payload` and sockets.

Decisions: docs/adr/0022-a-new-program-takes-a-node-over.md,
docs/adr/0053-connections-that-cannot-move-stay.md.
"""

import contextlib
import os
import socket
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final, NoReturn

import structlog
import trio

from meshlb import __version__
from meshlb.config import Settings
from meshlb.errors import HandOverError, UpgradeError
from meshlb.files.disk_threads import in_own_thread
from meshlb.logs.bugs import report_bug
from meshlb.net.containment import run_once
from meshlb.net.fd_passing import FdChannel, FdMessage
from meshlb.net.start_progress import has_supervisor
from meshlb.node.listening import ListeningSockets
from meshlb.node.redis.redis_service import ABILITIES
from meshlb.node.serving import Serving
from meshlb.node.supervision.signals import Supervision
from meshlb.node.upgrade.container import ends_its_container
from meshlb.node.upgrade.handoff import NodeState
from meshlb.node.upgrade.new_program import NewProgram, upgrade_command
from meshlb.proxy.upgrade.flow_handover import adopt_flows, release_flows
from meshlb.store.directory import StoreDirectory
from meshlb.version import OLDEST_RELEASE, UPGRADE_PATH, is_too_old
from meshlb.workers.upgrade import control_channel
lazy from meshlb.redis.upgrade.client_handover import ParkedClient

HANDOVER_FD_VARIABLE: Final = "MESHLB_HANDOVER_FD"
"""The environment variable with the descriptor of the new process's socket to the old one."""

PROTOCOL_VERSION: Final = 3
"""The version of the protocol; raise it if an old process would not understand a new one."""

START_S_MAX: Final = 180.0
"""The time limit from the start of the new process to its `hello`.

Meanwhile the old process serves as usual. After this limit or `READY_S_MAX` the upgrade fails, and
the old process continues.
"""

READY_S_MAX: Final = 60.0
"""The time limit from `sockets` to `ready`, in which the new process joins and catches up."""

GOODBYE_S_MAX: Final = 20.0
"""The time limit from `done` to `goodbye`."""

HANDOVER_SOCKETS_MAX: Final = 128
"""The most sockets for moving connections, unless there are even more old processes.

If more new processes serve clients, some of them get only new clients.
"""

REDIS_S_MAX: Final = 3.0
"""How long Redis commands that are in progress may take before the node pauses."""

RESPONSE_DELAY_S: Final = 0.1
"""The delay between accepting a command to upgrade and acting on it.

It lets the response reach the client of the admin API.
"""

INTERNAL_ERROR: Final = "internal error; see the node's log"

log = structlog.get_logger()


def identity(settings: Settings) -> dict[str, Any]:
    """Return the settings that two processes of the same node must have in common."""
    cluster = settings.cluster
    return {
        "node": settings.node.name,
        "data_dir": str(settings.node.data_dir),
        "cluster": None if cluster is None else cluster.name,
    }


class Upgrader:
    """Starts new processes of this node, at most one at a time.

    Attributes:
        successor: the new process that is waiting to take over.
        failed_at: when an upgrade last failed, in seconds of the wall clock; None if none has.
        faults: the reason for that failure, followed by its details.
        is_container: whether an upgrade would end the container of this process.
    """

    def __init__(self, argv: Sequence[str] | None = None) -> None:
        """Store the command for the new program; the default is that of this process."""
        self._argv = list(argv or upgrade_command())
        self.is_container = ends_its_container()
        self._is_starting = False
        self.successor: Successor | None = None
        self.failed_at: float | None = None
        self.faults: tuple[str, ...] = ()

    @property
    def failure(self) -> str:
        """The `faults` in one line."""
        return "; ".join(self.faults)

    @property
    def is_under_way(self) -> bool:
        """Whether a new process is starting, or waits to take over."""
        return self._is_starting or self.successor is not None

    async def start(self, settings: Settings) -> Successor:
        """Start the new program, and wait until it reports that it can take over.

        Raises:
            UpgradeError: the new program cannot take over; nothing has changed.
        """
        if self.is_under_way:
            raise UpgradeError("an upgrade is already under way")
        if self.is_container:
            error = UpgradeError(
                "an upgrade would end this container and all its connections, because this is its"
                " main process: start a container of the new image instead, and stop this one once"
                " that is ready"
            )
            self.record_failure(str(error))
            raise error
        self._is_starting = True
        try:
            self.successor = await _start_successor(self._argv, identity(settings))
        except UpgradeError as error:
            self.record_failure(str(error), error.faults)
            raise
        except Exception as error:
            report_bug("upgrades")
            self.record_failure(INTERNAL_ERROR)
            raise UpgradeError(INTERNAL_ERROR) from error
        finally:
            self._is_starting = False
        return self.successor

    def record_failure(self, reason: str, faults: Sequence[str] = ()) -> None:
        """Record that the new process does not take over."""
        self.successor = None
        self.failed_at, self.faults = time.time(), (reason, *faults)
        log.error("upgrade failed; this process keeps serving", reason=reason, faults=list(faults))


async def _start_successor(argv: Sequence[str], own_identity: Mapping[str, Any]) -> Successor:
    """Start the new program, and check its `hello`; on any failure, kill it and raise."""
    channel, their_end = FdChannel.pair()
    try:
        with their_end:
            program = await NewProgram.start(
                argv,
                {**os.environ, HANDOVER_FD_VARIABLE: str(their_end.fileno())},
                inherited_fd=their_end.fileno(),
                use_launcher=has_supervisor(),
            )
    except OSError as error:
        channel.close()
        raise UpgradeError(f"the new program cannot be started: {error}") from error

    successor = Successor(program, channel)
    try:
        with trio.fail_after(START_S_MAX):
            hello = await channel.receive()
        if hello.what == "hello":
            # The keys of the payload say what the new release can do; see
            # `NodeHandoff.request_sockets`.
            successor.admin = hello.payload.get("admin")
            successor.knows_state_folders = "state_folder" in hello.payload

        if hello.what == "faults":
            raise UpgradeError("the new program rejects the configuration", hello.payload)
        if hello.what != "hello" or hello.payload["conversation"] != PROTOCOL_VERSION:
            raise UpgradeError("the new program does not know how to take over from this one")
        if is_too_old(version := hello.payload["version"]):
            raise UpgradeError(
                f"meshlb {version} is too old to take over; downgrade all nodes to"
                f" {OLDEST_RELEASE} first"
            )
        if control_channel.VERSION not in hello.payload["earlier"]:
            raise UpgradeError("the new program cannot look after this one's remaining connections")
        if hello.payload["identity"] != own_identity:
            raise UpgradeError(
                "the new configuration belongs to a different node; that needs a restart"
            )
    except trio.TooSlowError:
        await successor.give_up()
        raise UpgradeError(f"the new program did not start within {START_S_MAX:g} s") from None
    except UpgradeError:
        await successor.give_up()
        raise
    except HandOverError as error:
        status = await successor.give_up()
        raise UpgradeError(f"the new program ended with status {status}; see its log") from error
    except BaseException:
        await successor.give_up()
        raise
    log.info(
        "upgrade: the new program is there", pid=successor.pid, version=hello.payload["version"]
    )
    return successor


class Successor:
    """The new process, from the point of view of the old one.

    Attributes:
        program: its process.
        admin: the address of the admin API in its configuration; None if it does not send one.
        knows_state_folders: whether it can use a state folder; releases up to 0.10.0 cannot.
        has_served: whether it has reported that it serves clients.
    """

    def __init__(self, program: NewProgram, channel: FdChannel) -> None:
        self.program = program
        self._channel = channel
        self.admin: str | None = None
        self.has_served = False
        self.knows_state_folders = False
        self._their_control_sockets: list[socket.socket] = []
        """The new process's ends of the pairs from `open_control_sockets`, to be sent to it."""

    @property
    def pid(self) -> int:
        """The process id."""
        return self.program.pid

    def open_control_sockets(self, count: int) -> list[socket.socket]:
        """Open `count` control channels, and return our ends."""
        pairs = [socket.socketpair() for _ in range(count)]
        self._their_control_sockets = [theirs for _, theirs in pairs]
        return [ours for ours, _ in pairs]

    async def take_over(
        self,
        serving: Serving,
        listening: ListeningSockets,
        directory: StoreDirectory,
        other_messages: Sequence[FdMessage],
        *,
        state: NodeState,
        timeout_s: float,
    ) -> None:
        """Hand everything over to the new process; serving must be paused, and the store closed.

        Args:
            serving: the part of this process that serves clients; some clients may remain in it.
            listening: the node's sockets other than those of listeners.
            directory: the directory of the store.
            other_messages: the messages about the process that the supervisor watches, and about
                Redis clients.
            state: what the new process needs to know before it serves.
            timeout_s: how long to wait for requests in progress to end.

        Raises:
            UpgradeError: the new process has not taken over, or has ended since; connections that
                have not moved are still here.
        """
        try:
            path = await self._path_to_inherit(directory)
            sockets_message = _sockets_message(serving, listening, path, state)
            ready = await self._send_state(serving, sockets_message, other_messages)
            self.has_served = True
            log.info("upgrade: the new process is serving", pid=self.pid)

            # "hands" is the number of the new processes that can take over connections.
            new_process_count = ready.payload["hands"]
            handover_sockets = await self._open_handover_sockets(
                serving.accepting_processes, new_process_count
            )
            errors = await serving.handover.send_connections(handover_sockets, timeout_s=timeout_s)
            await self._send_control_sockets(await serving.earlier.next_control_sockets())
            await self._channel.send(FdMessage("done"))
            with trio.fail_after(GOODBYE_S_MAX):
                await self._expect("goodbye")
        except trio.TooSlowError:
            await self.give_up()
            raise UpgradeError("the new process did not take over in time") from None
        except HandOverError as error:
            status = await self.give_up()
            raise UpgradeError(f"the new process ended with status {status}: {error}") from error
        except Exception as error:
            report_bug("upgrades")
            await self.give_up()
            raise UpgradeError(INTERNAL_ERROR) from error

        self._channel.close()
        # From now on, closing `directory` here does not remove a temporary one.
        directory.hand_over()
        if errors:
            log.error("upgrade: some connections could not be moved", reasons=errors)

    async def _path_to_inherit(self, directory: StoreDirectory) -> Path | None:
        """Return the path at which the new process finds the stores; None for a `data_dir`."""
        if directory.state_folder is None:
            return directory.path if directory.is_temporary else None
        if self.knows_state_folders:
            return directory.path
        # Releases up to 0.10.0 delete the directory when they stop, unless it is a link.
        try:
            return await in_own_thread(directory.state_folder.link)
        except OSError as error:
            raise HandOverError(f"cannot link to {directory.path}: {error.strerror}") from error

    async def _send_state(
        self, serving: Serving, sockets_message: FdMessage, other_messages: Sequence[FdMessage]
    ) -> FdMessage:
        """Send all that the new process needs before it serves, and return its `ready`."""
        flows = release_flows(serving.plane)
        # These keys tell the new process what to expect; see `NodeHandoff.request_sockets`. "names"
        # says that this process will name the new one to systemd as the main process. "room_names"
        # says that equal names under a pool's different `shared` rules can be one room.
        sockets_message.payload["names"] = self.program.has_launcher
        sockets_message.payload["earlier"] = True
        sockets_message.payload["flows"] = len(flows)
        sockets_message.payload["room_names"] = True  # This release can merge the names of rooms.
        try:
            with trio.fail_after(READY_S_MAX):
                await self._channel.send(sockets_message)
                await self._send_control_sockets(self._their_control_sockets)
                for message in (*other_messages, *flows):
                    await self._channel.send(message)
                ready = await self._expect("ready")
        except BaseException:
            adopt_flows(serving.plane, flows)  # This process continues the UDP flows itself.
            raise
        for message in flows:
            message.close()
        return ready

    async def _send_control_sockets(self, sockets: Sequence[socket.socket]) -> None:
        """Send the other ends of `control_channel`s, and close them here."""
        message = FdMessage("earlier", None, sockets)
        try:
            await self._channel.send(message)
        finally:
            message.close()

    async def _expect(self, what: str) -> FdMessage:
        """Receive the message named `what`; raise `HandOverError` if any other arrives."""
        message = await self._channel.receive()
        if message.what == "faults":
            raise HandOverError("; ".join(map(str, message.payload)))
        if message.what != what:
            message.close()
            raise HandOverError(f"expected the message {what}, got {message.what}")
        return message

    async def _open_handover_sockets(
        self, old_process_count: int, new_process_count: int
    ) -> list[socket.socket]:
        """Create socket pairs for moving connections; send one end of each, and return ours."""
        sockets: list[socket.socket] = []
        try:
            # Each old process needs a socket. Each new one gets one too, up to the limit.
            for number in range(
                max(old_process_count, min(new_process_count, HANDOVER_SOCKETS_MAX))
            ):
                ours, theirs = socket.socketpair()
                sockets.append(ours)
                with theirs:
                    await self._channel.send(FdMessage("line", number, [theirs]))
        except BaseException:
            for sock in sockets:
                sock.close()
            raise
        return sockets

    async def give_up(self) -> int:
        """Kill the new process unless it has ended, and return its exit status."""
        self._channel.close()
        while self._their_control_sockets:
            self._their_control_sockets.pop().close()
        with trio.CancelScope(shield=True):
            status = await self.program.end()
        return status


def _sockets_message(
    serving: Serving, listening: ListeningSockets, directory: Path | None, state: NodeState
) -> FdMessage:
    """Return the message `sockets`: all listening sockets, and the state of the node."""
    redis = [] if listening.redis is None else [listening.redis]
    # The new process tells the sockets apart by their order, and by the counts in the payload.
    sockets = [
        *serving.plane.sockets.values(),
        *listening.cluster,
        *listening.dns,
        *redis,
        listening.admin.sock,
    ]
    payload = {
        "listeners": list(serving.plane.sockets),
        "cluster": len(listening.cluster),
        "dns": len(listening.dns),
        "pubsub": len(redis),
        "directory": None if directory is None else str(directory),
        **state.pack(),
    }
    return FdMessage("sockets", payload, sockets)


class NodeHandoff:
    """The handover, from the point of view of the new process.

    Attributes:
        control_sockets: after `request_sockets`, the control channels to the previous process and
            its workers.
        redis_clients: after `request_sockets`, the Redis clients that move here.
    """

    def __init__(self, channel: FdChannel) -> None:
        self._channel = channel
        self.control_sockets: Sequence[socket.socket] = ()
        self.redis_clients: Sequence[ParkedClient] = ()
        self._flows: list[FdMessage] = []
        """The messages with the previous process's UDP flows, until `pass_to_serving`."""
        self._watched_message: FdMessage | None = None
        """The message that says which process the supervisor watches; None until it has arrived."""
        self._will_be_made_main = False
        """Whether the previous process will name this one to systemd as the main process."""

    @classmethod
    def from_environment(cls) -> NodeHandoff | None:
        """Return the handover if an upgrade started this process, else None; call this once."""
        fd = os.environ.pop(HANDOVER_FD_VARIABLE, None)
        if fd is None:
            return None
        os.set_inheritable(int(fd), False)
        return cls(FdChannel(socket.socket(fileno=int(fd))))

    async def refuse(self, faults: Sequence[str]) -> None:
        """Report that this process cannot take over, so that the old one continues."""
        with contextlib.suppress(HandOverError):
            await self._channel.send(FdMessage("faults", list(faults)))
        self._channel.close()

    async def request_sockets(self, settings: Settings) -> FdMessage:
        """Send `hello`, and return the message `sockets`; the caller owns the sockets in it.

        Raises:
            HandOverError: the old process has cancelled the upgrade, or its release is too old.
        """
        hello = {
            "conversation": PROTOCOL_VERSION,
            "version": __version__,
            "identity": identity(settings),
            "admin": str(settings.admin.bind),
            # The other keys say what this release can do. 0.10.0 reads all but "state_folder".
            **dict.fromkeys(ABILITIES, True),
            "named": True,  # The old process may name this one to systemd as the main process.
            "flows": True,
            "watchdog": True,
            "state_folder": True,
            "earlier": [control_channel.VERSION],
        }
        await self._channel.send(FdMessage("hello", hello))

        sockets_message = await self._channel.expect("sockets")
        # `OLDEST_RELEASE` is the first to send this part of its state.
        if "moves" not in sockets_message.payload.get("state", ()):
            sockets_message.close()
            await self._refuse_old_process()
        self._will_be_made_main = sockets_message.payload["names"]
        self.control_sockets = (await self._channel.expect("earlier")).sockets
        self._watched_message = await self._channel.expect("watched")
        # Redis subscribers have to be here before any client can publish.
        self.redis_clients = _redis_clients_in(await self._channel.expect("redis"))
        for _ in range(sockets_message.payload["flows"]):
            self._flows.append(await self._channel.expect("flows"))
        return sockets_message

    async def _refuse_old_process(self) -> NoReturn:
        """Make the previous process resume, before this one has touched the stores."""
        fault = f"the running release is too old; {UPGRADE_PATH}"
        with contextlib.suppress(HandOverError):
            await self._channel.send(FdMessage("faults", [fault]))
            # That process reads the fault only after it has sent everything, and then hangs up.
            while True:
                (await self._channel.receive()).close()
        raise HandOverError(fault)

    def pass_to_serving(self, serving: Serving) -> None:
        """Give `serving`, which accepts no clients yet, the old processes and their UDP flows."""
        for sock in self.control_sockets:
            serving.earlier.adopt(sock)
        flows = self._flows
        self._flows = []
        adopt_flows(serving.plane, flows)

    async def take_connections(
        self,
        serving: Serving,
        directory: StoreDirectory,
        supervision: Supervision,
    ) -> None:
        """Report that this process serves, and take over connections until the old one is done."""
        main_pid_settled = trio.Event()  # Set once `become_main` has ended.

        async def become_main() -> None:
            if not self._will_be_made_main:
                await supervision.become_main(os.getppid())
            main_pid_settled.set()

        assert self._watched_message is not None
        supervision.inherit(self._watched_message)
        serving.earlier.watched_pid = supervision.watched_pid
        async with trio.open_nursery() as nursery:
            nursery.start_soon(become_main)
            try:
                # "hands" is the number of processes that can take over connections.
                await self._channel.send(FdMessage("ready", {"hands": serving.accepting_processes}))
                while (message := await self._channel.receive()).what != "done":
                    if message.what == "line":  # A socket for connections, with its number.
                        nursery.start_soon(
                            run_once,
                            "upgrades",
                            serving.handover.receive_connections,
                            message.payload,
                            message.sockets[0],
                        )
                    elif message.what == "earlier":
                        for sock in message.sockets:
                            serving.earlier.adopt(sock)
                await main_pid_settled.wait()
                await self._channel.send(FdMessage("goodbye"))
            except HandOverError as error:
                log.warning(
                    "upgrade: the previous process ended before the handover was complete",
                    reason=str(error),
                )
            finally:
                self._channel.close()
            directory.take_ownership()
            supervision.note_takeover_final()


def redis_message(clients: Sequence[ParkedClient]) -> FdMessage:
    """Pack Redis clients for another process."""
    return FdMessage("redis", [state for _, state in clients], [sock for sock, _ in clients])


def _redis_clients_in(message: FdMessage) -> Sequence[ParkedClient]:
    """Unpack the Redis clients from a `redis_message`."""
    if not message.sockets:
        return ()
    return [
        ParkedClient(*sock_and_state)
        for sock_and_state in zip(message.sockets, message.payload, strict=True)
    ]


def directory_in(inherited: FdMessage | None) -> Path | None:
    """Return the directory of the previous process, unless that is its `data_dir`."""
    path = None if inherited is None else inherited.payload["directory"]
    return None if path is None else Path(path)


def report_failed_start(faults: Sequence[str]) -> None:
    """Report why the start fails, if an upgrade has started this process; call it before `run`."""
    if (handoff := NodeHandoff.from_environment()) is not None:
        trio.run(handoff.refuse, faults)
