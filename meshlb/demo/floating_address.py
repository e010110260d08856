"""Shows, alongside the demo, how a floating IP address moves when its machine is cut off.

Run it as `python -m meshlb.demo.floating_address FOLDER`; each line that it prints becomes an event
in the demo's log. It needs a system that allows network namespaces. It is a separate process
because it leaves the host's network, and it runs at a low priority.
"""

import os
import subprocess
import sys
from pathlib import Path
from typing import Final

import trio

from meshlb.net.addresses.namespaces import isolate
from meshlb.testbed.child import prepare_child
from meshlb.testbed.machines import SAMPLE_ADDRESSES, DrillMachines, MachinesError

NICENESS: Final = 10
PAUSE_BEFORE_FAILURE_S: Final = 2.0
"""How long the nodes run undisturbed before a machine is cut off."""


def start(folder: Path, output: int) -> subprocess.Popen[bytes]:
    """Start this module as a subprocess that writes to the descriptor `output`, and close that.

    Call this in the main thread: the kernel kills the subprocess when the calling thread ends.
    """
    try:
        return subprocess.Popen(
            [sys.executable, "-m", __name__, str(folder)],
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
            preexec_fn=prepare_child,
        )
    finally:
        os.close(output)


async def show(folder: Path) -> None:
    """Start three nodes that hold the addresses, cut off one machine, and report the move."""
    machines = DrillMachines(folder, SAMPLE_ADDRESSES)
    try:
        await machines.start('routes = [{ path = "/", redirect = "https://shop.example" }]')
        address = machines.addresses[0]
        holders = await machines.holders(machines.machines)
        emit(f"three more nodes, on machines of their own, hold {', '.join(machines.addresses)}")
        await trio.sleep(PAUSE_BEFORE_FAILURE_S)
        victim = next(
            machine for machine in machines.machines if machine.node.name == holders[address]
        )
        emit(f"the machine that has {address} loses its network")
        machines.disconnect(victim)
        downtime_s = (await machines.measure_downtime_s([address]))[address]
        if downtime_s is None:
            raise MachinesError(f"{address} does not answer any more")
        emit(f"{address} answers again after {downtime_s:.1f} s, from another machine")
    finally:
        machines.stop()


def emit(event: str) -> None:
    """Print one line for the demo's event log."""
    print(event, flush=True)


def main() -> None:
    """Show one move of an address, or say why that is not possible."""
    os.nice(NICENESS)
    try:
        isolate()
        trio.run(show, Path(sys.argv[1]))
    except OSError as error:
        emit(f"no floating address is shown: cannot create network namespaces ({error.strerror})")
    except MachinesError as error:
        emit(f"no floating address is shown: {' '.join(str(error).split())}")


if __name__ == "__main__":
    main()
