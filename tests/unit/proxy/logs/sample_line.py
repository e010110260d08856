"""A line of the access log."""

from meshlb.proxy.logs.access_line import AccessLine

LINE = AccessLine(
    at=1_767_323_045.678,
    listener="web",
    client="192.0.2.7",
    host=b"shop.example",
    request_id=b"4f2a",
    method=b"GET",
    target=b"/a?b=1",
    protocol="HTTP/1.1",
    route="shop.example/a",
    status=200,
    first_byte_s=0.0124,
    duration_s=1.5,
    sent_bytes=512,
    pool="app",
    backend="s1",
    key=None,
    referer=b"https://shop.example/",
    user_agent=b"Mozilla/5.0 (X11)",
)
