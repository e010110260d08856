"""The named limits of the wire: what a peer may make this node read, hold or allocate.

Owns only numbers. Each limit is checked before anything of that size is allocated; a peer that
exceeds one is at fault. The limits of a node's queues and tables are next to the code that holds
them.

Spec: protocol/messages.toml, `[limit]`; protocol/spec/sealing.md and protocol/spec/messages.md.
"""

DATAGRAM_BYTES_MAX = 1_400
"""A whole datagram. It fits into an Ethernet frame with room for tunnels, so it is never
fragmented."""

NAME_BYTES_MAX = 63
"""A node, pool or backend name in UTF-8."""

ADDRESS_HOST_BYTES_MAX = 45
"""An IP address as text; the longest is a v4-mapped v6 address."""

DATAGRAM_HEADER_BYTES_MAX = 1 + 4 + 8 + 8 + 8 + 1 + NAME_BYTES_MAX
"""The header: version, key id, cluster label, boot id, counter, length of the sender's name,
name."""

SEAL_TAG_BYTES = 16
"""The bytes that AES-GCM adds to a plaintext."""

DATAGRAM_PLAIN_BYTES_MAX = DATAGRAM_BYTES_MAX - DATAGRAM_HEADER_BYTES_MAX - SEAL_TAG_BYTES
"""Encoded messages in one datagram, whatever the sender's name."""

FRAME_PLAIN_BYTES_MAX = 256 * 1024
"""Encoded messages in one frame of a stream."""

FRAME_SEALED_BYTES_MAX = FRAME_PLAIN_BYTES_MAX + SEAL_TAG_BYTES
"""The largest length that may precede a sealed frame."""

MESSAGE_BYTES_MAX = FRAME_PLAIN_BYTES_MAX - 8
"""One encoded message, which has to fit into a frame after the array header and the kind byte."""

HANDSHAKE_FRAME_BYTES_MAX = 512
"""One message of the handshake, without its own kind and length."""

MESSAGES_PER_FRAME_MAX = 4_096
MEMBERS_PER_MESSAGE_MAX = 512
PINS_PER_MESSAGE_MAX = 512
"""512 pins take at most about 150 kB, so they always fit into a frame."""

BUCKETS = 4_096
"""The parts of the table that are compared by hash."""

POSITIONS_PER_MESSAGE_MAX = 512
KEYS_PER_MESSAGE_MAX = 512
"""The keys in one BucketKeys or BucketPins."""

PACKED_PIN_BYTES = 39
"""One record of a TableRun."""

PACKED_END_BYTES = 8
"""The absolute end of one record of a TableRun, with its place in the run."""

RUN_PINS_MAX = 2_048
RUN_NAMES_MAX = 512
"""The records and names in one TableRun, which takes at most 170 kB with everything in it."""

PAYLOAD_BYTES_MAX = 16 * 1024
"""The payload of one broadcast."""

VALUE_KEY_BYTES_MAX = 481
"""The key of a replicated value; the keys of users have at most 480 bytes."""

VALUE_PART_BYTES_MAX = 128 * 1024
"""The data of a replicated value in one message; a larger value is sent in parts."""

KEY_BALLOTS_PER_MESSAGE_MAX = 256
"""The records of replicated values that are compared at once, in at most 145 kB."""

PACKED_BALLOTS_MAX = 2_048
"""The packed ballots in a message; reading them from a store takes a few milliseconds."""

VALUES_PER_FIELD_MAX = 8
"""The items of a field that holds several values of any other type."""

BIN_BYTES_MAX = max(PAYLOAD_BYTES_MAX, RUN_PINS_MAX * PACKED_PIN_BYTES, VALUE_PART_BYTES_MAX)
"""The longest byte string that the msgpack reader accepts."""

ARRAY_ITEMS_MAX = max(
    MESSAGES_PER_FRAME_MAX, MEMBERS_PER_MESSAGE_MAX, PINS_PER_MESSAGE_MAX, BUCKETS
)
"""The longest array that the msgpack reader accepts."""

KEYRING_SECRETS_MAX = VALUES_PER_FIELD_MAX
KEY_OVERRIDES_MAX = 32
"""The removed secrets, and the cookie keys, in one KeyringState."""

REPLAY_WINDOW_BITS = 2_048
"""How far a datagram may be behind the newest one of its sender."""

REPLAY_SENDERS_MAX = 1_024
"""The pairs of sender and boot id for which a node holds keys and windows. With one more, the pair
that was introduced first is forgotten."""
