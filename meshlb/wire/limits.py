"""The size limits of the protocol, which bound what a peer can make this node read or allocate.

Each limit is checked before anything of that size is allocated, and a peer that exceeds one
violates the protocol. The limits of a node's queues and tables are not here, but next to the code
that holds them.

A replicated value, such as a Redis key, is agreed on by Paxos, and its ballot serves as its
version. A boot id is a random number that a node draws at each start.

Spec: protocol/messages.toml, `[limit]`; protocol/spec/sealing.md and protocol/spec/messages.md.
"""

DATAGRAM_BYTES_MAX = 1_400
"""The size of a whole datagram.

It fits into an Ethernet frame with space for tunnel headers, so it is never fragmented.
"""

NAME_BYTES_MAX = 63
"""The length of the name of a node, pool or backend, in UTF-8."""

ADDRESS_HOST_BYTES_MAX = 45
"""The length of an IP address as text; the longest is an IPv4-mapped IPv6 address."""

DATAGRAM_HEADER_BYTES_MAX = 1 + 4 + 8 + 8 + 8 + 1 + NAME_BYTES_MAX
"""The size of a datagram's header.

The terms are: version, key id, cluster label, boot id, counter, length of the sender's name, name.
"""

SEAL_TAG_BYTES = 16
"""The bytes that AES-GCM adds to a plaintext."""

DATAGRAM_PLAIN_BYTES_MAX = DATAGRAM_BYTES_MAX - DATAGRAM_HEADER_BYTES_MAX - SEAL_TAG_BYTES
"""The size of the encoded messages that fit into one datagram, with any sender's name."""

FRAME_PLAIN_BYTES_MAX = 256 * 1024
"""The size of the encoded messages in one frame of a stream, before encryption."""

FRAME_SEALED_BYTES_MAX = FRAME_PLAIN_BYTES_MAX + SEAL_TAG_BYTES
"""The largest value that the length prefix of an encrypted frame may have."""

MESSAGE_BYTES_MAX = FRAME_PLAIN_BYTES_MAX - 8
"""The size of one encoded message. It must fit a frame after the array header and kind byte."""

HANDSHAKE_FRAME_BYTES_MAX = 512
"""The size of the body of a handshake message, that is, without its kind and length."""

MESSAGES_PER_FRAME_MAX = 4_096
"""The number of messages in one batch."""

MEMBERS_PER_MESSAGE_MAX = 512
"""The number of member updates in one PushPull, the message that lists all known members."""

PINS_PER_MESSAGE_MAX = 512
"""The number of pins in one message. They take at most about 150 kB, so they fit into a frame."""

BUCKETS = 4_096
"""The number of key ranges into which the stick table is divided, to compare it by checksums."""

POSITIONS_PER_MESSAGE_MAX = 512
"""The number of positions in replication logs that one Digest, a table's summary, reports."""

KEYS_PER_MESSAGE_MAX = 512
"""The number of session keys in one BucketKeys or BucketPins, which compare stick tables."""

PACKED_PIN_BYTES = 39
"""The size of one pin in a TableRun, the message that transfers the stick table in bulk."""

PACKED_END_BYTES = 8
"""The size of one entry of `TableRun.ends`: a pin's index in the run, and its absolute expiry."""

RUN_PINS_MAX = 2_048
"""The number of pins in one TableRun. With all fields at their limits, it takes at most 170 kB."""

RUN_NAMES_MAX = 512
"""The number of pool, backend and node names in one TableRun."""

PAYLOAD_BYTES_MAX = 16 * 1024
"""The size of the payload of one broadcast."""

VALUE_KEY_BYTES_MAX = 481
"""The length of the key of a replicated value; the keys of users have at most 480 bytes."""

VALUE_PART_BYTES_MAX = 128 * 1024
"""The size of a replicated value's data in one message; a larger value is sent in parts."""

KEY_BALLOTS_PER_MESSAGE_MAX = 256
"""The number of replicated values that one message compares, which takes at most 145 kB."""

PACKED_BALLOTS_MAX = 2_048
"""The number of packed ballots in a message. Reading so many from a store takes a few ms."""

VALUES_PER_FIELD_MAX = 8
"""The number of items in an array field whose item type has no limit of its own."""

BIN_BYTES_MAX = max(PAYLOAD_BYTES_MAX, RUN_PINS_MAX * PACKED_PIN_BYTES, VALUE_PART_BYTES_MAX)
"""The longest byte string that the msgpack reader accepts."""

ARRAY_ITEMS_MAX = max(
    MESSAGES_PER_FRAME_MAX, MEMBERS_PER_MESSAGE_MAX, PINS_PER_MESSAGE_MAX, BUCKETS
)
"""The longest array that the msgpack reader accepts."""

KEYRING_SECRETS_MAX = VALUES_PER_FIELD_MAX
"""The most cluster secrets that a node holds at the same time."""

KEY_OVERRIDES_MAX = 32
"""The number of removed secrets in one KeyringState, and also the number of its cookie keys.

A cookie key is kept after a secret is replaced, to decrypt the cookies of that secret.
"""

REPLAY_WINDOW_BITS = 2_048
"""The size of the anti-replay window: how far a datagram may be behind its sender's newest one."""

REPLAY_SENDERS_MAX = 1_024
"""The number of senders, each with its boot id, for which a node holds keys and replay windows.

If one more is added, the sender that has been silent for longest is forgotten.
"""
