"""A program that serves a disk image by FUSE, and logs each write and flush of its loop device."""

import ctypes
import errno
import os
import struct
import sys
import time
from typing import BinaryIO

RECORD = struct.Struct("dqI")
"""The monotonic time, the offset or `FLUSHED`, and the number of bytes that follow."""
FLUSHED = -1

BLOCK_BYTES, WRITE_BYTES = 4_096, 1 << 17
CLONE_NEWNS = 0x20000

# These numbers and the layouts below are those of <linux/fuse.h>, version 7.31.
GETATTR, OPEN, READ, WRITE, RELEASE, FSYNC, CLOSE, INIT = 3, 14, 15, 16, 18, 20, 25, 26
WITHOUT_REPLY = {2, 36, 42}
BIG_WRITES = 1 << 5
HEAD_BYTES = 40


def answer(code: int, body: bytes, image: int, log: BinaryIO) -> bytes | None:
    """Carry out a request and return the reply; None if it is not supported."""
    if code == INIT:
        return struct.pack("IIIIHHI40x", 7, 31, 0, BIG_WRITES, 0, 0, WRITE_BYTES)
    if code == GETATTR:
        size = os.fstat(image).st_size
        return struct.pack("Q8x3Q36xII12xI4x", 3600, 1, size, size // 512, 0o100600, 1, BLOCK_BYTES)
    if code == READ:
        offset, length = struct.unpack_from("8xQI", body)
        return os.pread(image, length, offset)
    if code == WRITE:
        offset, length = struct.unpack_from("8xQI", body)
        os.pwrite(image, body[HEAD_BYTES:], offset)
        log.write(RECORD.pack(time.monotonic(), offset, length) + body[HEAD_BYTES:])
        return struct.pack("I4x", length)
    if code == FSYNC:
        log.write(RECORD.pack(time.monotonic(), FLUSHED, 0))
    return {OPEN: bytes(16), FSYNC: b"", CLOSE: b"", RELEASE: b""}.get(code)


def serve(image_path: str, device: str, log_path: str) -> None:
    libc = ctypes.CDLL(None, use_errno=True)
    fuse, image = os.open("/dev/fuse", os.O_RDWR), os.open(image_path, os.O_RDWR)
    options = f"fd={fuse},rootmode=100000,user_id=0,group_id=0".encode()
    # As the last process in the namespace of the file system, this one would wait for itself.
    if libc.mount(b"disk", device.encode(), b"fuse", 0, options) or libc.unshare(CLONE_NEWNS):
        sys.exit(os.strerror(ctypes.get_errno()))
    with open(log_path, "wb", buffering=0) as log:
        print("mounted", flush=True)
        while True:
            request = os.read(fuse, 2 * WRITE_BYTES)
            code, unique = struct.unpack_from("4xIQ", request)
            if code not in WITHOUT_REPLY:
                reply = answer(code, request[HEAD_BYTES:], image, log)
                error, reply = (-errno.ENOSYS, b"") if reply is None else (0, reply)
                os.write(fuse, struct.pack("IiQ", 16 + len(reply), error, unique) + reply)


if __name__ == "__main__":
    serve(*sys.argv[1:])
