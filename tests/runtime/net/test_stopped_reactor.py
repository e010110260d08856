"""A process that was stopped while it waited reads what has arrived before any timer rings."""

import os
import signal
import subprocess
import sys
import time

PROGRAM = """
import os, trio
from meshlb.net.alarms import Alarm
from meshlb.net.reactor import Reactor
from meshlb.proxy.fast_path.loading import enable_fast_path

def end(word):
    print(word, flush=True)
    os._exit(0)

def on_event(_):
    if os.read(0, 1) == b"2":
        end("read")
    alarm.set(trio.current_time() + 0.5)
    print("waits", flush=True)

async def main():
    global alarm
    reactor, alarm = Reactor(), Alarm(lambda: end("timed out"))
    enable_fast_path(reactor)
    reactor.register(0, on_event)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(alarm.run)
        await reactor.run()

trio.run(main)
"""


def test_an_answer_that_came_during_a_stop_is_read_before_its_time_out() -> None:
    pipe = subprocess.PIPE
    with subprocess.Popen([sys.executable, "-c", PROGRAM], 0, stdin=pipe, stdout=pipe) as child:
        assert child.stdin
        assert child.stdout
        child.stdin.write(b"1")
        assert child.stdout.readline() == b"waits\n"
        time.sleep(0.05)
        child.send_signal(signal.SIGSTOP)
        os.waitpid(child.pid, os.WUNTRACED)
        child.stdin.write(b"2")
        time.sleep(0.6)
        child.send_signal(signal.SIGCONT)
        assert child.stdout.readline() == b"read\n"
