"""Runs a call without the privileges that the tests may have."""

import os
import pickle
from collections.abc import Callable

NOBODY = 65_534


def as_nobody[T](call: Callable[[], T]) -> T:
    """What `call` returns, or its exception, in a process without any capability."""
    if os.getuid() != 0:
        return call()
    reader, writer = os.pipe()
    child = os.fork()
    if child == 0:
        try:
            os.setgroups([])
            os.setresgid(NOBODY, NOBODY, NOBODY)
            os.setresuid(NOBODY, NOBODY, NOBODY)
            try:
                outcome: object = call()
            except Exception as error:
                outcome = error
            os.write(writer, pickle.dumps(outcome))
        finally:
            os._exit(0)
    os.close(writer)
    with open(reader, "rb") as pipe:
        outcome = pickle.loads(pipe.read())
    os.waitpid(child, 0)
    if isinstance(outcome, Exception):
        raise outcome
    return outcome
