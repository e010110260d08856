"""Corrects the head of a CONNECT that a client has written by hand.

Scripts send bare LFs, extra spaces or `CONNECT host:443/`. Other requests are refused for such
faults, because a backend might read them in another way. A CONNECT has no body, and its head is
never passed on. Only faults that both Squid and tinyproxy tolerate are corrected. The result is
parsed as strictly as any head.
"""

import re

_begin = re.compile(rb"[\r\n]*+CONNECT ").match
_end = re.compile(rb"\n\r?\n").search
_line = re.compile(rb"CONNECT ++([^\s/]++)/? ++(\S++)\r\n").match
_fold = re.compile(rb"\r\n[ \t]++")
_host = re.compile(rb"^host:[^\r\n]*+\r\n", re.IGNORECASE | re.MULTILINE)


def with_crlf(before: bytes, chunk: bytes) -> bytes:
    """Return `chunk` with CRLF for each bare LF in the head, if the request is a CONNECT.

    `before` has the results for the earlier chunks of this head. See RFC 9112 2.2.
    """
    has_bare_lf = chunk.count(b"\n") > chunk.count(b"\r\n")
    if not has_bare_lf or (begin := _begin(whole := before + chunk)) is None:
        return chunk
    found = _end(whole, max(begin.end(), len(before) - 2))
    end = len(chunk) if found is None else found.end() - len(before)
    split = b"\r" if before.endswith(b"\r") else b""
    head = (split + chunk[:end]).replace(b"\r\n", b"\n").replace(b"\n", b"\r\n")
    return head[len(split) :] + chunk[end:]


def mended_connect(head: bytes) -> bytes:
    """Return a CONNECT without extra blanks, a slash after the port, folds, and its unused Host."""
    line = _line(head, len(head) - len(head.lstrip(b"\r\n")))
    if line is None:
        return head
    fields = _host.sub(b"", _fold.sub(b" ", head[line.end() :]))
    return b"CONNECT %b %b\r\n%b" % (line[1], line[2], fields)
