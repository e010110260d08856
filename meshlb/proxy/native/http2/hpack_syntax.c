#include "hpack_syntax.h"

#include "../python_objects.h"

/* The size of the cache of table entries that all backend connections share; see `cached_entry`. */
#define ENTRY_CACHE_SIZE 256
/* The static table has 61 fields, whose indices begin at 1. So this is the first dynamic index. */
#define STATIC_FIELDS 62
#define HUFFMAN_SYMBOLS 257 /* The 256 byte values, and the end-of-string symbol EOS. */
#define HUFFMAN_BITS_MAX 30 /* The length of the longest code. */
static_assert(STATIC_FIELDS < 0x7f, "`encode_field` writes an index as one byte");
/* Codes up to this length are found with one look-up; those of letters and digits are shorter. */
#define HUFFMAN_SHORT_BITS 10

/* The length of the longest name in the static table. */
#define STATIC_NAME_BYTES_MAX 27

static Field static_table[STATIC_FIELDS];

/* For each name length, the indices of the static fields with such a name. A 0 ends each list. */
static uint8_t static_indices[STATIC_NAME_BYTES_MAX + 1][STATIC_FIELDS];

/* The tables for Huffman decoding. HPACK's code is canonical: the codes of one length are
 * consecutive numbers, in the order of their symbols. */
static struct {
    /* This is indexed by the next HUFFMAN_SHORT_BITS of the input. `bits` is the length of the code
     * with which they begin, or 0 if that code is longer. */
    struct {
        uint8_t symbol, bits;
    } short_codes[1 << HUFFMAN_SHORT_BITS];
    /* For each code length: the first code, the number of codes, and where in `symbols` they start.
     */
    uint32_t first_code[HUFFMAN_BITS_MAX + 1], count[HUFFMAN_BITS_MAX + 1];
    uint16_t first_index[HUFFMAN_BITS_MAX + 1];
    uint16_t symbols[HUFFMAN_SYMBOLS]; /* All symbols, in the order of their codes. */
} huffman;

/* Returns the field in a Python tuple (name, value). */
static inline Field
field_of(PyObject *pair)
{
    return (Field){span_of(PyTuple_GET_ITEM(pair, 0)), span_of(PyTuple_GET_ITEM(pair, 1))};
}

void
fill_hpack_tables(void)
{
    assert(PyTuple_GET_SIZE(STATIC_TABLE_OBJECT) == STATIC_FIELDS);
    assert(PyBytes_GET_SIZE(HUFFMAN_BITS_OBJECT) == HUFFMAN_SYMBOLS);
    size_t counts[STATIC_NAME_BYTES_MAX + 1] = {0};
    for (int index = 0; index < STATIC_FIELDS; index++) {
        static_table[index] = field_of(PyTuple_GET_ITEM(STATIC_TABLE_OBJECT, index));
        size_t size = static_table[index].name.size;
        assert(size <= STATIC_NAME_BYTES_MAX);
        static_indices[size][counts[size]++] = index;
    }

    /* A canonical code follows from the length of each symbol's code. */
    const char *code_lengths = PyBytes_AS_STRING(HUFFMAN_BITS_OBJECT);
    uint32_t code = 0, symbol_count = 0;
    for (int bits = 1; bits <= HUFFMAN_BITS_MAX; bits++) {
        code <<= 1;
        huffman.first_code[bits] = code;
        huffman.first_index[bits] = symbol_count;
        for (int symbol = 0; symbol < HUFFMAN_SYMBOLS; symbol++) {
            if (code_lengths[symbol] != bits)
                continue;
            /* A short code fills every entry whose index begins with it, whichever bits follow. */
            for (int suffix = 0;
                 bits <= HUFFMAN_SHORT_BITS && suffix < 1 << (HUFFMAN_SHORT_BITS - bits);
                 suffix++) {
                huffman.short_codes[code << (HUFFMAN_SHORT_BITS - bits) | suffix].symbol = symbol;
                huffman.short_codes[code << (HUFFMAN_SHORT_BITS - bits) | suffix].bits = bits;
            }
            huffman.symbols[symbol_count++] = symbol;
            code++;
        }
        huffman.count[bits] = code - huffman.first_code[bits];
    }
}

/* Decodes a Huffman-encoded string, and appends it to `strings`. Returns 1, or 0 if it is invalid
 * or does not fit. */
static int
decode_huffman(Span encoded, Writer *strings)
{
    Writer to = *strings; /* A copy can stay in registers. */
    const uint8_t *p = (const uint8_t *)encoded.at, *end = p + encoded.size;
    uint64_t bit_buffer = 0; /* The next bits of the input, beginning at the highest bit. */
    int buffered_bits = 0;
    for (;;) {
        /* Refill the buffer with as many whole bytes as fit. */
        for (; buffered_bits <= 56 && p < end; buffered_bits += 8)
            bit_buffer |= (uint64_t)*p++ << (56 - buffered_bits);
        /* The string ends with its padding: fewer than 8 bits, which are all set. */
        if (buffered_bits < 8 &&
            (!buffered_bits || bit_buffer >> (64 - buffered_bits) == (1u << buffered_bits) - 1))
            break;

        int symbol = huffman.short_codes[bit_buffer >> (64 - HUFFMAN_SHORT_BITS)].symbol;
        int bits = huffman.short_codes[bit_buffer >> (64 - HUFFMAN_SHORT_BITS)].bits;
        if (!bits) {
            /* The code is a long one. Try each length until the next bits are among the codes of
             * that length. This ends, because any 30 bits begin with a code. */
            uint32_t offset;
            bits = HUFFMAN_SHORT_BITS + 1;
            while ((offset = (bit_buffer >> (64 - bits)) - huffman.first_code[bits]) >=
                   huffman.count[bits])
                bits++;
            symbol = huffman.symbols[huffman.first_index[bits] + offset];
        }
        if (bits > buffered_bits || symbol == HUFFMAN_SYMBOLS - 1)
            return 0; /* The input ends within a code, or contains EOS, which is forbidden. */

        append_byte(&to, (char)symbol);
        bit_buffer <<= bits;
        buffered_bits -= bits;
    }
    *strings = to;
    return !to.has_overflowed;
}

/* Consumes and returns the integer at the start of `*input` (RFC 7541 5.1). `prefix_mask` selects
 * the bits of the first byte that belong to it. Returns -1 if it is incomplete, or longer than four
 * bytes.
 */
static inline long
read_integer(Span *input, int prefix_mask)
{
    assert(input->size > 0);
    const uint8_t *p = (const uint8_t *)input->at;
    long number = p[0] & prefix_mask;
    size_t size = 1;
    /* If all bits of the prefix are set, further bytes add seven bits each, lowest first. The top
     * bit of each says whether another byte follows.
     */
    for (int shift = 0, has_more = number == prefix_mask; has_more; shift += 7) {
        if (size == input->size || shift > 14)
            return -1;
        number += (long)(p[size] & 0x7f) << shift;
        has_more = p[size++] & 0x80;
    }
    *input = without_first(*input, size);
    return number;
}

/* Consumes the string at the start of `*input` (RFC 7541 5.2), and sets `*string` to it. Returns 1,
 * or 0 to leave the block to Python.
 */
static inline int
read_string(Span *input, DecodedBlock *block, Span *string)
{
    if (!input->size)
        return 0;
    int is_huffman_encoded = input->at[0] & 0x80;
    long size = read_integer(input, 0x7f);
    if (size < 0 || (size_t)size > input->size)
        return 0;
    *string = (Span){input->at, size};
    *input = without_first(*input, size);
    if (!is_huffman_encoded)
        return 1;
    const char *begin = block->strings.end;
    if (!decode_huffman(*string, &block->strings))
        return 0;
    *string = written_since(&block->strings, begin);
    return 1;
}

/* Returns the size of `field` in a table or header list, with the fixed overhead of RFC 7541 4.1.
 */
static inline long
entry_bytes(Field field)
{
    return field.name.size + field.value.size + ENTRY_BYTES;
}

inline size_t
header_list_bytes(const Field *fields, size_t count)
{
    size_t size = 0;
    for (size_t i = 0; i < count; i++)
        size += entry_bytes(fields[i]);
    return size;
}

/* Returns an entry of the dynamic table. `position` counts from the oldest entry in Python's list,
 * and continues with those that `block` has added.
 */
static inline Field
table_entry(const DecodedBlock *block, size_t position)
{
    size_t old_count = PyList_GET_SIZE(block->table);
    assert(position < old_count + block->added_count);
    return position < old_count ? field_of(PyList_GET_ITEM(block->table, position))
                                : block->added[position - old_count];
}

/* Sets `*field` to the entry with this HPACK `index`, in the static or the dynamic table. Returns
 * 1, or 0 if there is none.
 */
static inline int
find_indexed_field(const DecodedBlock *block, long index, Field *field)
{
    /* Dynamic indices follow the static ones, and count back from the newest entry. */
    long position =
        PyList_GET_SIZE(block->table) + block->added_count - 1 - (index - STATIC_FIELDS);
    if (index <= 0 || (index >= STATIC_FIELDS && position < (long)block->evicted_count))
        return 0;
    *field = index < STATIC_FIELDS ? static_table[index] : table_entry(block, position);
    return 1;
}

/* Adds `field` to the dynamic table, and evicts the oldest entries as necessary. Unlike
 * `Decoder._add`, this changes only `block`.
 */
static void
add_entry(DecodedBlock *block, Field field)
{
    assert(block->added_count < BLOCK_FIELDS_MAX);
    size_t count = PyList_GET_SIZE(block->table) + block->added_count;
    while (block->table_bytes > block->table_bytes_max - entry_bytes(field) &&
           block->evicted_count < count)
        block->table_bytes -= entry_bytes(table_entry(block, block->evicted_count++));
    /* An entry that is larger than the table only empties it (RFC 7541 4.4). */
    if (entry_bytes(field) <= block->table_bytes_max) {
        block->added[block->added_count++] = field;
        block->table_bytes += entry_bytes(field);
    }
    assert(block->table_bytes >= 0 && block->table_bytes <= block->table_bytes_max);
    block->changes_table = 1;
}

void
begin_decoding(Decoder *decoder, Buffer strings, DecodedBlock *block)
{
    block->count = block->added_count = block->evicted_count = block->changes_table = 0;
    block->is_from_backend = 0;
    block->table = decoder->_table;
    block->table_bytes = decoder->_table_bytes;
    block->table_bytes_max = decoder->_table_bytes_max;
    block->strings = writer_of(strings);
}

int
decode_block(Decoder *decoder, Span encoded, DecodedBlock *block)
{
    long list_bytes_left = decoder->_list_bytes_max;
    while (encoded.size) {
        /* The first byte says how the field is represented (RFC 7541 section 6):
         *
         *     1xxxxxxx  an index for name and value
         *     01xxxxxx  a literal value, which is added to the dynamic table
         *     001xxxxx  a change of the table's size, which is rare, and is left to Python
         *     000?xxxx  a literal value, which is not added
         *
         * In a literal, the x bits begin the index of the name, or are 0 if the name follows. */
        uint8_t first = encoded.at[0];
        Field *field = &block->fields[block->count];
        if ((first & 0xe0) == 0x20 || block->count++ == BLOCK_FIELDS_MAX)
            return 0;
        int is_indexed = first >= 0x80;
        int adds_entry = (first & 0xc0) == 0x40;
        int literal_mask = adds_entry ? 0x3f : 0x0f;

        long index = read_integer(&encoded, is_indexed ? 0x7f : literal_mask);
        int has_name = index || is_indexed ? find_indexed_field(block, index, field)
                                           : read_string(&encoded, block, &field->name);
        if (!has_name || (!is_indexed && !read_string(&encoded, block, &field->value)))
            return 0;
        if (adds_entry)
            add_entry(block, *field);

        list_bytes_left -= entry_bytes(*field);
        if (list_bytes_left < 0)
            return 0;
    }
    return 1;
}

/* Returns `field` as a new Python tuple (name, value), or NULL with an exception set. */
static PyObject *
new_entry(Field field)
{
    return Py_BuildValue("(y#y#)", field.name.at, (Py_ssize_t)field.name.size, field.value.at,
                         (Py_ssize_t)field.value.size);
}

/* Works like `new_entry`, but reuses an equal tuple that a backend has added recently.
 *
 * nginx adds the same fields with each response, and new objects for them would cost a tenth of an
 * exchange's time. The entries of clients are not cached, so that one client cannot guess the
 * fields of another by timing.
 */
static PyObject *
cached_entry(Field field)
{
    static PyObject *cache[ENTRY_CACHE_SIZE];
    size_t hash = field.name.size;
    for (size_t i = 0; i < field.value.size; i++)
        hash = hash * 31 + (uint8_t)field.value.at[i];
    PyObject **entry = &cache[hash % ENTRY_CACHE_SIZE];
    if (*entry == NULL || !equals(field_of(*entry).value, field.value) ||
        !equals(field_of(*entry).name, field.name))
        Py_XSETREF(*entry, new_entry(field));
    return Py_XNewRef(*entry);
}

int
commit_table_changes(Decoder *decoder, const DecodedBlock *block)
{
    if (!block->changes_table)
        return 0;
    for (size_t i = 0; i < block->added_count; i++) {
        PyObject *pair =
            block->is_from_backend ? cached_entry(block->added[i]) : new_entry(block->added[i]);
        int result = pair == NULL ? -1 : PyList_Append(block->table, pair);
        Py_XDECREF(pair);
        if (result < 0)
            return -1;
    }
    if (PyList_SetSlice(block->table, 0, block->evicted_count, NULL) < 0)
        return -1;
    decoder->_table_bytes = block->table_bytes;

    /* Python caches decoded blocks, which are valid only until the table changes. */
    PyObject *block_cache = decoder->_decoded;
    if (!PyDict_GET_SIZE(block_cache))
        return 0;
    return discard_result(PyObject_CallMethod(block_cache, "forget", NULL));
}

/* Writes the length of a string that is not Huffman-encoded: an integer with a 7-bit prefix. */
static inline void
write_string_length(Writer *to, size_t size)
{
    if (size >= 0x7f) {
        append_byte(to, 0x7f);
        for (size -= 0x7f; size >= 0x80; size >>= 7)
            append_byte(to, (char)(0x80 | (size & 0x7f)));
    }
    append_byte(to, (char)size);
}

void
encode_field(Writer *to, Span name, Span value)
{
    assert(name.size > 0);
    /* Search the static fields whose names have this length. The list for length 0 is empty. Many
     * names begin alike, so compare the last character first. */
    int name_index = 0;
    const uint8_t *index = static_indices[name.size <= STATIC_NAME_BYTES_MAX ? name.size : 0];
    char last_char = lower_case(name.at[name.size - 1]);
    for (; *index; index++) {
        Span static_name = static_table[*index].name;
        if (static_name.at[static_name.size - 1] != last_char ||
            !(equals(name, static_name) || equals_in_lower_case(name, static_name)))
            continue;
        if (equals(value, static_table[*index].value)) {
            append_byte(to, (char)(0x80 | *index)); /* The index stands for name and value. */
            return;
        }
        if (!name_index)
            name_index = *index;
    }

    /* Write a literal without indexing (RFC 7541 6.2.2). The index of its name has a 4-bit prefix,
     * so from 15 on it needs a second byte. The index 0 means that the name follows. */
    if (name_index >= 0x0f)
        append_byte(to, 0x0f);
    append_byte(to, (char)(name_index >= 0x0f ? name_index - 0x0f : name_index));
    if (!name_index) {
        write_string_length(to, name.size);
        append_in_lower_case(to, name);
    }
    write_string_length(to, value.size);
    append(to, value);
}

void
encode_fields(Writer *to, const Field *fields, size_t count)
{
    for (size_t i = 0; i < count; i++)
        encode_field(to, fields[i].name, fields[i].value);
}
