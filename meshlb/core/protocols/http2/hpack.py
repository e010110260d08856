"""HPACK: the compressed header lists of HTTP/2 (RFC 7541).

Clients send the same header lists again and again, so the decoder caches each header block that it
has decoded, as long as the dynamic table does not change.

The encoder uses neither the dynamic table nor the Huffman code. So an encoded block is valid on
every connection, and can be cached along with its head. nginx does not use the table either.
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
"""A dynamic table size update to 0 (section 6.3), which is sent before the first block."""

BLOCKS_MAX: Final = 128
"""The maximum number of blocks that a decoder caches; each connection has a decoder. A full cache
is emptied.
"""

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

_STATIC_INDEX_BY_FIELD: Final = {field: index for index, field in enumerate(STATIC_TABLE) if index}
_STATIC_INDEX_BY_NAME: Final = {
    name: index for index, (name, _) in reversed(list(enumerate(STATIC_TABLE)))
}


class HpackError(ValueError):
    """The block is malformed, and the connection cannot be used any more (RFC 9113 4.3)."""


class TooLongListError(ValueError):
    """The header list is larger than allowed. The dynamic table is still valid."""


# The decorator lets the C code access attributes as the fields of a struct.
@c_struct
class Decoder:
    """Decodes the blocks of one connection, in the order in which they arrive."""

    __slots__ = ("_decoded", "_list_bytes_max", "_table", "_table_bytes", "_table_bytes_max")

    _table: list[Field]
    """The dynamic table, with the oldest entry first."""
    _decoded: Memo[list[Field]]
    """The fields by encoded block; valid until the table changes."""
    _table_bytes: int
    _table_bytes_max: int
    """The maximum size of the dynamic table, which the peer can change."""
    _list_bytes_max: int

    def __init__(self, *, list_bytes_max: int) -> None:
        """Create a decoder that refuses lists larger than `list_bytes_max`."""
        self._list_bytes_max = list_bytes_max
        self._decoded = Memo()
        self._table = []
        self._table_bytes = 0
        self._table_bytes_max = TABLE_BYTES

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
        offset = 0
        end = len(block)
        is_cacheable = True
        while offset < end:
            first_byte = block[offset]
            if first_byte >= 0x80:  # an indexed field (section 6.1)
                index, offset = _read_integer(block, offset, 0x7F)
                field = self._field(index)
            elif first_byte & 0xE0 == 0x20:  # a dynamic table size update (6.3)
                if fields:
                    raise HpackError("a table size update in the middle of a header block")
                table_bytes_max, offset = _read_integer(block, offset, 0x1F)
                if table_bytes_max > TABLE_BYTES:
                    raise HpackError("the table is larger than allowed")
                self._resize_table(table_bytes_max)
                continue
            else:  # a literal field, whose name may be in a table (6.2)
                adds_to_table = first_byte >= 0x40
                index, offset = _read_integer(block, offset, 0x3F if adds_to_table else 0x0F)
                if index:
                    name = self._field(index)[0]
                else:
                    name, offset = _read_string(block, offset)
                value, offset = _read_string(block, offset)
                field = name, value
                if adds_to_table:
                    self._add(field)
                    is_cacheable = False  # Each time this block arrives, it changes the table.
            size_bytes += len(field[0]) + len(field[1]) + ENTRY_BYTES
            # Go on decoding beyond the limit, so that the table stays in step with the peer's.
            if size_bytes <= self._list_bytes_max:
                fields.append(field)

        if size_bytes > self._list_bytes_max:
            raise TooLongListError(f"the header list is larger than {self._list_bytes_max} bytes")
        if is_cacheable:
            if len(self._decoded) >= BLOCKS_MAX:
                self._decoded.forget()
            self._decoded.keep(block, fields)
        return fields

    def _field(self, index: int) -> Field:
        if 0 < index < len(STATIC_TABLE):
            return STATIC_TABLE[index]
        # Dynamic indices follow the static ones, and count from the newest entry.
        position = len(self._table) - 1 - (index - len(STATIC_TABLE))
        if index == 0 or position < 0:
            raise HpackError("a table index is out of range")
        return self._table[position]

    def _add(self, field: Field) -> None:
        self._decoded.forget()
        size_bytes = len(field[0]) + len(field[1]) + ENTRY_BYTES
        self._evict(self._table_bytes_max - size_bytes)
        # An entry that is larger than the table only empties it (section 4.4).
        if size_bytes <= self._table_bytes_max:
            self._table.append(field)
            self._table_bytes += size_bytes

    def _resize_table(self, table_bytes_max: int) -> None:
        self._decoded.forget()
        self._table_bytes_max = table_bytes_max
        self._evict(table_bytes_max)

    def _evict(self, target_bytes: int) -> None:
        """Remove the oldest entries until the table has at most `target_bytes`."""
        evicted_count = 0
        while self._table_bytes > target_bytes and evicted_count < len(self._table):
            name, value = self._table[evicted_count]
            self._table_bytes -= len(name) + len(value) + ENTRY_BYTES
            evicted_count += 1
        del self._table[:evicted_count]


def list_size(fields: list[Field]) -> int:
    """Return the size of `fields` as SETTINGS_MAX_HEADER_LIST_SIZE counts it (RFC 9113 6.5.2)."""
    return sum([len(name) + len(value) + ENTRY_BYTES for name, value in fields])


def encode(fields: list[Field]) -> bytes:
    """Encode `fields` with the static table only, so that the block suits any connection."""
    block = bytearray()
    for field in fields:
        index = _STATIC_INDEX_BY_FIELD.get(field)
        if index is not None:
            block.append(0x80 | index)
            continue

        # Write a literal without indexing (section 6.2.2). The index of its name has a 4-bit
        # prefix, and is 0 if the name follows as a string.
        name, value = field
        index = _STATIC_INDEX_BY_NAME.get(name, 0)
        if index < 0x0F:
            block.append(index)
        else:
            block += bytes((0x0F, index - 0x0F))
        if not index:
            _write_string(block, name)
        _write_string(block, value)
    return bytes(block)


def _write_string(block: bytearray, content: bytes) -> None:
    """Append a string without Huffman coding; its length has a 7-bit prefix (section 5.2)."""
    length = len(content)
    if length < 0x7F:
        block.append(length)
    else:
        block.append(0x7F)
        length -= 0x7F
        while length >= 0x80:
            block.append(0x80 | length & 0x7F)
            length >>= 7
        block.append(length)
    block += content


def _read_integer(block: bytes, offset: int, mask: int) -> tuple[int, int]:
    """Return the integer at `offset` (section 5.1), and the offset after it.

    `mask` selects the bits of the first byte that belong to the integer.
    """
    number = block[offset] & mask
    offset += 1
    if number < mask:
        return number, offset
    for byte_index in range(_INTEGER_BYTES_MAX):
        if offset >= len(block):
            break
        byte = block[offset]
        offset += 1
        number += (byte & 0x7F) << (7 * byte_index)
        if byte < 0x80:
            return number, offset
    raise HpackError("an integer is cut off, or too large")


def _read_string(block: bytes, offset: int) -> tuple[bytes, int]:
    """Return the string at `offset` (section 5.2), and the offset after it."""
    if offset >= len(block):
        raise HpackError("a string is missing")
    is_huffman = block[offset] >= 0x80
    size_bytes, offset = _read_integer(block, offset, 0x7F)
    end = offset + size_bytes
    if end > len(block):
        raise HpackError("a string is cut off")
    content = block[offset:end]
    return (_decode_huffman(content) if is_huffman else content), end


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


def _build_huffman_tree() -> tuple[list[list[int]], frozenset[int]]:
    """Build the Huffman tree; return its nodes, and those at which a string may end.

    A node is the pair of its children, for the bits 0 and 1. A child is the index of another node,
    or `~symbol` (a negative number) for a leaf.
    """
    nodes = [[0, 0]]
    code = code_bits = 0
    # In a canonical code, the symbols get consecutive codes in the order of their lengths.
    for symbol in sorted(range(len(HUFFMAN_BITS)), key=HUFFMAN_BITS.__getitem__):
        extra_bits = HUFFMAN_BITS[symbol] - code_bits
        code <<= extra_bits
        code_bits += extra_bits
        node = _ROOT
        for shift in range(code_bits - 1, 0, -1):
            bit = code >> shift & 1
            if not nodes[node][bit]:
                nodes[node][bit] = len(nodes)
                nodes.append([0, 0])
            node = nodes[node][bit]
        nodes[node][code & 1] = ~symbol
        code += 1

    # A string may be padded with up to seven 1 bits (section 5.2).
    end_nodes = [_ROOT]
    node = _ROOT
    for _ in range(_PADDING_BITS_MAX):
        node = nodes[node][1]
        end_nodes.append(node)
    return nodes, frozenset(end_nodes)


_NODES, _END_NODES = _build_huffman_tree()

_decoded_byte_cache: dict[int, tuple[bytes, int]] = {}
"""A cache of `_decode_byte`, by `node << 8 | byte`. It is filled on demand, up to 65,536 entries.
"""


def _decode_huffman(encoded: bytes) -> bytes:
    """Decode a Huffman-coded string.

    Raises:
        HpackError: the encoding is malformed.
    """
    node = _ROOT
    decoded = []
    for byte in encoded:
        step = _decoded_byte_cache.get(node << 8 | byte)
        if step is None:
            step = _decoded_byte_cache[node << 8 | byte] = _decode_byte(node, byte)
        decoded.append(step[0])
        node = step[1]
    if node not in _END_NODES:
        raise HpackError("a Huffman string has invalid padding")
    return b"".join(decoded)


def _decode_byte(node: int, byte: int) -> tuple[bytes, int]:
    """Follow the bits of `byte` from `node`; return the decoded bytes, and the node reached."""
    decoded = bytearray()
    for shift in range(7, -1, -1):
        node = _NODES[node][byte >> shift & 1]
        if node < 0:
            symbol = ~node
            if symbol > 0xFF:
                raise HpackError("a Huffman string contains the EOS symbol")
            decoded.append(symbol)
            node = _ROOT
    return bytes(decoded), node
