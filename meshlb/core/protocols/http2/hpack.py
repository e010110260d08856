"""HPACK: the compressed header lists of HTTP/2 (RFC 7541).

Owns the tables and the Huffman code. Clients send the same lists again and again, so a block that
was decoded before is looked up, as long as the dynamic table has not changed since.

The encoder uses neither the dynamic table nor the Huffman code. So a block is valid on every
connection, and can be remembered along with its head. nginx does not use the table either.
"""

from typing import Final

from meshlb.bounded import Memo
from meshlb.native import c_struct

Field = tuple[bytes, bytes]

TABLE_BYTES: Final = 4_096
"""The size of the dynamic table that clients may use unless told otherwise (section 4.2)."""

ENTRY_BYTES: Final = 32
"""The overhead of an entry in addition to its name and value (section 4.1), also in the size of a
header list."""

NO_TABLE: Final = b"\x20"
"""The bytes to send before the first block: this encoder's dynamic table has size 0 (6.3)."""

BLOCKS_MAX: Final = 128
"""The maximum number of blocks that a decoder remembers; each connection has a decoder. Beyond
that, all blocks are forgotten, and decoded again."""

_INTEGER_BYTES_MAX: Final = 5

STATIC_TABLE: Final[tuple[Field, ...]] = (
    (b"", b""),  # Indices begin at 1.
    (b":authority", b""),
    (b":method", b"GET"),
    (b":method", b"POST"),
    (b":path", b"/"),
    (b":path", b"/index.html"),
    (b":scheme", b"http"),
    (b":scheme", b"https"),
    (b":status", b"200"),
    (b":status", b"204"),
    (b":status", b"206"),
    (b":status", b"304"),
    (b":status", b"400"),
    (b":status", b"404"),
    (b":status", b"500"),
    (b"accept-charset", b""),
    (b"accept-encoding", b"gzip, deflate"),
    *(
        (name, b"")
        for name in (
            b"accept-language accept-ranges accept access-control-allow-origin age allow "
            b"authorization cache-control content-disposition content-encoding content-language "
            b"content-length content-location content-range content-type cookie date etag expect "
            b"expires from host if-match if-modified-since if-none-match if-range "
            b"if-unmodified-since last-modified link location max-forwards proxy-authenticate "
            b"proxy-authorization range referer refresh retry-after server set-cookie "
            b"strict-transport-security transfer-encoding user-agent vary via www-authenticate"
        ).split()
    ),
)

_INDICES: Final = {field: index for index, field in enumerate(STATIC_TABLE) if index}
_NAMES: Final = {name: index for index, (name, _) in reversed(list(enumerate(STATIC_TABLE)))}


class HpackError(ValueError):
    """The block is malformed, and the connection cannot be used any more (RFC 9113 4.3)."""


class TooLongListError(ValueError):
    """The list is longer than allowed, but the tables are still valid."""


@c_struct
class Decoder:
    """Decodes the blocks of one connection, in the order in which they arrive."""

    __slots__ = ("_decoded", "_list_bytes_max", "_room_bytes", "_table", "_table_bytes")

    _table: list[Field]
    _decoded: Memo[list[Field]]
    _table_bytes: int
    _room_bytes: int
    _list_bytes_max: int

    def __init__(self, *, list_bytes_max: int) -> None:
        """Create a decoder that refuses lists larger than `list_bytes_max`."""
        self._list_bytes_max = list_bytes_max
        self._decoded = Memo()
        self._table = []
        self._table_bytes = 0
        self._room_bytes = TABLE_BYTES

    def decode(self, block: bytes) -> list[Field]:
        """Return the fields of a whole block; treat the list as immutable.

        Raises:
            HpackError: the block is malformed.
            TooLongListError: the list is too large.
        """
        fields = self._decoded.get(block)
        if fields is None:
            fields = self._decode(block)
        return fields

    def _decode(self, block: bytes) -> list[Field]:
        fields: list[Field] = []
        size_bytes = 0
        at = 0
        end = len(block)
        keeps = True
        while at < end:
            first = block[at]
            if first >= 0x80:
                index, at = _integer(block, at, 0x7F)
                field = self._field(index)
            elif first & 0xE0 == 0x20:
                if fields:
                    raise HpackError("a table size update in the middle of a header block")
                room_bytes, at = _integer(block, at, 0x1F)
                if room_bytes > TABLE_BYTES:
                    raise HpackError("the table is larger than allowed")
                self._make_room(room_bytes)
                continue
            else:
                is_indexed = first >= 0x40
                index, at = _integer(block, at, 0x3F if is_indexed else 0x0F)
                if index:
                    name = self._field(index)[0]
                else:
                    name, at = _string(block, at)
                value, at = _string(block, at)
                field = name, value
                if is_indexed:
                    self._add(field)
                    keeps = False
            size_bytes += len(field[0]) + len(field[1]) + ENTRY_BYTES
            if size_bytes <= self._list_bytes_max:
                fields.append(field)
        if size_bytes > self._list_bytes_max:
            raise TooLongListError(f"the header list is larger than {self._list_bytes_max} bytes")
        if keeps:
            if len(self._decoded) >= BLOCKS_MAX:
                self._decoded.forget()
            self._decoded.keep(block, fields)
        return fields

    def _field(self, index: int) -> Field:
        if 0 < index < len(STATIC_TABLE):
            return STATIC_TABLE[index]
        place = len(self._table) - 1 - (index - len(STATIC_TABLE))
        if index == 0 or place < 0:
            raise HpackError("a table index is out of range")
        return self._table[place]

    def _add(self, field: Field) -> None:
        self._decoded.forget()
        size_bytes = len(field[0]) + len(field[1]) + ENTRY_BYTES
        self._evict(self._room_bytes - size_bytes)
        if size_bytes <= self._room_bytes:
            self._table.append(field)
            self._table_bytes += size_bytes

    def _make_room(self, room_bytes: int) -> None:
        self._decoded.forget()
        self._room_bytes = room_bytes
        self._evict(room_bytes)

    def _evict(self, to_bytes: int) -> None:
        gone = 0
        while self._table_bytes > to_bytes and gone < len(self._table):
            name, value = self._table[gone]
            self._table_bytes -= len(name) + len(value) + ENTRY_BYTES
            gone += 1
        del self._table[:gone]


def list_size(fields: list[Field]) -> int:
    """Return the size of `fields` by which a peer limits its header lists (RFC 9113 6.5.2)."""
    return sum([len(name) + len(value) + ENTRY_BYTES for name, value in fields])


def encode(fields: list[Field]) -> bytes:
    """Return a block with `fields` that is valid on any connection; see the module's docstring."""
    block = bytearray()
    for field in fields:
        index = _INDICES.get(field)
        if index is not None:
            block.append(0x80 | index)
            continue
        name, value = field
        index = _NAMES.get(name, 0)
        if index < 0x0F:
            block.append(index)
        else:
            block += bytes((0x0F, index - 0x0F))
        if not index:
            _write_string(block, name)
        _write_string(block, value)
    return bytes(block)


def _write_string(block: bytearray, content: bytes) -> None:
    left = len(content)
    if left < 0x7F:
        block.append(left)
    else:
        block.append(0x7F)
        left -= 0x7F
        while left >= 0x80:
            block.append(0x80 | left & 0x7F)
            left >>= 7
        block.append(left)
    block += content


def _integer(block: bytes, at: int, mask: int) -> tuple[int, int]:
    """Return the integer at `at` (section 5.1), and its end."""
    number = block[at] & mask
    at += 1
    if number < mask:
        return number, at
    for position in range(_INTEGER_BYTES_MAX):
        if at >= len(block):
            break
        byte = block[at]
        at += 1
        number += (byte & 0x7F) << (7 * position)
        if byte < 0x80:
            return number, at
    raise HpackError("an integer is cut off, or too large")


def _string(block: bytes, at: int) -> tuple[bytes, int]:
    """Return the string at `at` (section 5.2), and its end."""
    if at >= len(block):
        raise HpackError("a string is missing")
    is_huffman = block[at] >= 0x80
    size_bytes, at = _integer(block, at, 0x7F)
    end = at + size_bytes
    if end > len(block):
        raise HpackError("a string is cut off")
    content = block[at:end]
    return (_unpacked(content) if is_huffman else content), end


# The Huffman code --------------------------------------------------------------------------

_LENGTHS: Final = (
    "ISXXXXXXXTZXXZXXXXXXXXZXXXXXXXXXBFFHIBDGFFDGDBBBAAABBBBBBBCDKBHFIBCCCCCCCCCCCCCC"
    "CCCCCCCCDCDIOIJBKABABABBBACCBBBABCBAABCCCCCKGJIXPRPPRRRSRSSSSSTSTTRSTSSSSQRSRSST"
    "RQPRRSSQSRRTQRSSQQRQSRSSPRRRSRRSVVPORSRUVVVWWVTUOQVWWVWTQQVVXWWWPTPQRQQSRRUUTTVS"
    "VWVVWWWWWXWWWWWVZ"
)
"""The length in bits of each byte's code, and of the code for the end of a string: `A` for 5, `Z`
for 30. The code is canonical, so the lengths determine it (RFC 7541, appendix B)."""

HUFFMAN_BITS: Final = bytes([ord(letter) - ord("A") + 5 for letter in _LENGTHS])
"""The same lengths as numbers."""

_ROOT: Final = 0
_PADDING_BITS_MAX: Final = 7


def _tree() -> tuple[list[list[int]], frozenset[int]]:
    """Return each node's children by the next bit, and the nodes where a string may end.

    Leaves are given as `~byte`.
    """
    nodes = [[0, 0]]
    code = bits = 0
    for symbol in sorted(range(len(HUFFMAN_BITS)), key=HUFFMAN_BITS.__getitem__):
        more = HUFFMAN_BITS[symbol] - bits
        code <<= more
        bits += more
        node = _ROOT
        for shift in range(bits - 1, 0, -1):
            bit = code >> shift & 1
            if not nodes[node][bit]:
                nodes[node][bit] = len(nodes)
                nodes.append([0, 0])
            node = nodes[node][bit]
        nodes[node][code & 1] = ~symbol
        code += 1
    ends = [_ROOT]
    node = _ROOT
    for _ in range(_PADDING_BITS_MAX):
        node = nodes[node][1]
        ends.append(node)
    return nodes, frozenset(ends)


_NODES, _ENDS = _tree()

_steps: dict[int, tuple[bytes, int]] = {}
"""The decoded bytes and the next node, by the current node and the next byte. It is filled as
strings need it, up to 65,536 entries."""


def _unpacked(packed: bytes) -> bytes:
    """Return the string that is encoded by the Huffman code.

    Raises:
        HpackError: the encoding is malformed.
    """
    node = _ROOT
    said = []
    for byte in packed:
        step = _steps.get(node << 8 | byte)
        if step is None:
            step = _steps[node << 8 | byte] = _step(node, byte)
        said.append(step[0])
        node = step[1]
    if node not in _ENDS:
        raise HpackError("a Huffman string has invalid padding")
    return b"".join(said)


def _step(node: int, byte: int) -> tuple[bytes, int]:
    said = bytearray()
    for shift in range(7, -1, -1):
        node = _NODES[node][byte >> shift & 1]
        if node < 0:
            symbol = ~node
            if symbol > 0xFF:
                raise HpackError("a Huffman string contains the EOS symbol")
            said.append(symbol)
            node = _ROOT
    return bytes(said), node
