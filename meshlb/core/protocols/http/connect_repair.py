"""Repairs the head of a CONNECT request from a client with hand-written HTTP code.

Scripts send bare LFs, extra spaces or `CONNECT host:443/`. Other requests are refused for such
faults, because a backend might parse them differently. But a CONNECT has no body, and its head is
never forwarded. Only faults that both Squid and tinyproxy tolerate are repaired. The result is
parsed as strictly as any head.
"""

import re

_match_connect = re.compile(rb"[\r\n]*+CONNECT ").match
_find_head_end = re.compile(rb"\n\r?\n").search
_match_request_line = re.compile(rb"CONNECT ++([^\s/]++)/? ++(\S++)\r\n").match
_obs_fold = re.compile(rb"\r\n[ \t]++")
_host_line = re.compile(rb"^host:[^\r\n]*+\r\n", re.IGNORECASE | re.MULTILINE)


def with_crlf(earlier_chunks: bytes, chunk: bytes) -> bytes:
    """Return `chunk` with CRLF for each bare LF in the head, if the request is a CONNECT.

    `earlier_chunks` is what this function has returned for the earlier chunks of the same head. See
    RFC 9112 2.2.
    """
    has_bare_lf = chunk.count(b"\n") > chunk.count(b"\r\n")
    if not has_bare_lf:
        return chunk
    received = earlier_chunks + chunk
    method_match = _match_connect(received)
    if method_match is None:  # This is not a CONNECT.
        return chunk

    # Bytes after the head belong to the tunnel, and stay unchanged. The end of the head may begin
    # in the last two bytes of `earlier_chunks`.
    end_match = _find_head_end(received, max(method_match.end(), len(earlier_chunks) - 2))
    head_end = len(chunk) if end_match is None else end_match.end() - len(earlier_chunks)

    # If a CRLF is split between two chunks, its LF must not get a second CR.
    pending_cr = b"\r" if earlier_chunks.endswith(b"\r") else b""
    head = (pending_cr + chunk[:head_end]).replace(b"\r\n", b"\n").replace(b"\n", b"\r\n")
    return head[len(pending_cr) :] + chunk[head_end:]


def repair_connect(head: bytes) -> bytes:
    """Return `head` in strict syntax if it is a CONNECT, and otherwise unchanged.

    This removes extra spaces, a slash after the port, obsolete line folding, and the Host field,
    which is not used.
    """
    line = _match_request_line(head, len(head) - len(head.lstrip(b"\r\n")))
    if line is None:
        return head
    fields = _host_line.sub(b"", _obs_fold.sub(b" ", head[line.end() :]))
    return b"CONNECT %b %b\r\n%b" % (line[1], line[2], fields)
