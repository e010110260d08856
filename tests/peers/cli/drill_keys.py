"""A sticky rule of each kind, and the traffic with which a drill sends its key."""

from tests.fakes.soap import GROUP_ID

MQTT = r"send = '\x10\x22\x00\x04MQTT\x04\x00\x00\x00\x00\x16{session}'"
RDP = r"send = '\x03\x00\x00\x34\x2f\xe0\x00\x00\x00\x00\x00Cookie: mstshash={session}\r\n'"
ROOMS = "\nroom_size = 2"
KEYS = [
    ("cookie", "", ""),
    ("app-cookie", ', name = "JSESSIONID"', 'path = "/login"'),
    ("source-ip", "", 'source = "127.0.9.0/29"'),
    ("header", ', name = "X-Room"', 'header = "X-Room"' + ROOMS),
    ("header", ', name = "X-Token"', 'field = "X-Token: Bearer {session}"'),
    ("query", ', name = "doc", shared = true', 'path = "/?a=1&doc=a%2F{session}.odt"' + ROOMS),
    ("path", ', name = "id"', 'path = "/cart;id={session}.a"'),
    ("soap", f', name = "{GROUP_ID}"', 'path = "/digest"\nsend = "@call.xml"'),
    ("certificate", "", ""),
    ("mqtt", "", MQTT),
    ("rdp", "", RDP),
    ("url-path", ", shared = true", 'path = "/doc-{session}?a=1"' + ROOMS),
    ("url-path", ", regex = '^/rooms/([^/]+)'", 'path = "/rooms/a.{session}/b"' + ROOMS),
]
"""The kind of a rule, its other options, and the options of its traffic."""
