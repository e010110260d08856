#include "hpack_syntax.h"

#include "../python_objects.h"

/* The entries that the tables of backends share; see `shared_entry`. */
#define SHARED_ENTRIES 256
#define STATIC_FIELDS 62 /* Indices begin at 1. */
#define HUFFMAN_SYMBOLS 257
#define HUFFMAN_BITS_MAX 30
static_assert(STATIC_FIELDS < 0x7f, "`encode_field` writes an index as one byte");
/* Codes up to this length are found with one look-up; those of letters and digits are shorter. */
#define HUFFMAN_SHORT_BITS 10

/* The longest name in the static table. */
#define STATIC_NAME_BYTES_MAX 27

static Field static_table[STATIC_FIELDS];

/* For each length of a name, the indices of the static fields that have it, up to a zero. */
static uint8_t static_indices[STATIC_NAME_BYTES_MAX + 1][STATIC_FIELDS];

/* The Huffman code is canonical: the codes of one length are consecutive, in the order of their
 * symbols. */
static struct {
    struct {
        uint8_t symbol, bits;
    } short_codes[1 << HUFFMAN_SHORT_BITS]; /* 0 bits: a longer one. */
    uint32_t first_code[HUFFMAN_BITS_MAX + 1], count[HUFFMAN_BITS_MAX + 1];
    uint16_t first_place[HUFFMAN_BITS_MAX + 1], symbols[HUFFMAN_SYMBOLS];
} huffman;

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
    const char *lengths = PyBytes_AS_STRING(HUFFMAN_BITS_OBJECT);
    uint32_t code = 0, place = 0;
    for (int bits = 1; bits <= HUFFMAN_BITS_MAX; bits++) {
        huffman.first_code[bits] = code <<= 1;
        huffman.first_place[bits] = place;
        for (int symbol = 0; symbol < HUFFMAN_SYMBOLS; symbol++) {
            if (lengths[symbol] != bits)
                continue;
            for (int rest = 0;
                 bits <= HUFFMAN_SHORT_BITS && rest < 1 << (HUFFMAN_SHORT_BITS - bits); rest++) {
                huffman.short_codes[code << (HUFFMAN_SHORT_BITS - bits) | rest].symbol = symbol;
                huffman.short_codes[code << (HUFFMAN_SHORT_BITS - bits) | rest].bits = bits;
            }
            huffman.symbols[place++] = symbol;
            code++;
        }
        huffman.count[bits] = code - huffman.first_code[bits];
    }
}

/* Writes the string that `packed` encodes; 0: for Python. */
static int
unpack_huffman(Span packed, Writer *strings)
{
    Writer to = *strings; /* A copy can stay in registers. */
    const uint8_t *p = (const uint8_t *)packed.at, *end = p + packed.size;
    uint64_t window = 0; /* The next bits, from the highest one on. */
    int held = 0;
    for (;;) {
        for (; held <= 56 && p < end; held += 8)
            window |= (uint64_t)*p++ << (56 - held);
        if (held < 8 && (!held || window >> (64 - held) == (1u << held) - 1))
            break; /* The padding is fewer than 8 bits that are all set. */
        int symbol = huffman.short_codes[window >> (64 - HUFFMAN_SHORT_BITS)].symbol;
        int bits = huffman.short_codes[window >> (64 - HUFFMAN_SHORT_BITS)].bits;
        if (!bits) {
            uint32_t number;
            bits = HUFFMAN_SHORT_BITS + 1;
            while ((number = (window >> (64 - bits)) - huffman.first_code[bits]) >=
                   huffman.count[bits])
                bits++; /* The code is complete, so any 30 bits begin with one. */
            symbol = huffman.symbols[huffman.first_place[bits] + number];
        }
        if (bits > held || symbol == HUFFMAN_SYMBOLS - 1)
            return 0;
        append_byte(&to, (char)symbol);
        window <<= bits;
        held -= bits;
    }
    *strings = to;
    return !to.has_overflowed;
}

/* Reads the integer (section 5.1) that `*text` begins with; -1: for Python. */
static inline long
read_integer(Span *text, int mask)
{
    assert(text->size > 0);
    const uint8_t *p = (const uint8_t *)text->at;
    long number = p[0] & mask;
    size_t size = 1;
    for (int shift = 0, goes_on = number == mask; goes_on; shift += 7) {
        if (size == text->size || shift > 14)
            return -1;
        number += (long)(p[size] & 0x7f) << shift;
        goes_on = p[size++] & 0x80;
    }
    *text = without_first(*text, size);
    return number;
}

/* Reads the string (section 5.2) that `*text` begins with; 0: for Python. */
static inline int
read_string(Span *text, Block *block, Span *string)
{
    if (!text->size)
        return 0;
    int is_packed = text->at[0] & 0x80;
    long size = read_integer(text, 0x7f);
    if (size < 0 || (size_t)size > text->size)
        return 0;
    *string = (Span){text->at, size};
    *text = without_first(*text, size);
    if (!is_packed)
        return 1;
    const char *begin = block->strings.end;
    if (!unpack_huffman(*string, &block->strings))
        return 0;
    *string = written_since(&block->strings, begin);
    return 1;
}

static inline long
entry_bytes(Field field)
{
    return field.name.size + field.value.size + ENTRY_BYTES;
}

inline size_t
list_bytes(const Field *fields, size_t count)
{
    size_t size = 0;
    for (size_t i = 0; i < count; i++)
        size += entry_bytes(fields[i]);
    return size;
}

static inline Field
table_entry(const Block *block, size_t place)
{
    size_t old_count = PyList_GET_SIZE(block->table);
    assert(place < old_count + block->added_count);
    return place < old_count ? field_of(PyList_GET_ITEM(block->table, place))
                             : block->added[place - old_count];
}

/* Finds the field that has `index` in one of the two tables; 0: for Python. */
static inline int
find_indexed(const Block *block, long index, Field *field)
{
    long place = PyList_GET_SIZE(block->table) + block->added_count - 1 - (index - STATIC_FIELDS);
    if (index <= 0 || (index >= STATIC_FIELDS && place < (long)block->evicted_count))
        return 0;
    *field = index < STATIC_FIELDS ? static_table[index] : table_entry(block, place);
    return 1;
}

/* Does as `Decoder._add`, in `block` alone. */
static void
add_entry(Block *block, Field field)
{
    assert(block->added_count < BLOCK_FIELDS_ROOM);
    size_t count = PyList_GET_SIZE(block->table) + block->added_count;
    while (block->table_bytes > block->room_bytes - entry_bytes(field) &&
           block->evicted_count < count)
        block->table_bytes -= entry_bytes(table_entry(block, block->evicted_count++));
    if (entry_bytes(field) <= block->room_bytes) {
        block->added[block->added_count++] = field;
        block->table_bytes += entry_bytes(field);
    }
    assert(block->table_bytes >= 0 && block->table_bytes <= block->room_bytes);
    block->changes_table = 1;
}

void
begin_decoding(Decoder *decoder, Buffer strings, Block *block)
{
    block->count = block->added_count = block->evicted_count = block->changes_table = 0;
    block->is_of_backend = 0;
    block->table = decoder->_table;
    block->table_bytes = decoder->_table_bytes;
    block->room_bytes = decoder->_room_bytes;
    block->strings = writer_of(strings);
}

int
decode_block(Decoder *decoder, Span text, Block *block)
{
    long left_bytes = decoder->_list_bytes_max;
    while (text.size) {
        uint8_t first = text.at[0];
        Field *field = &block->fields[block->count];
        if ((first & 0xe0) == 0x20 || block->count++ == BLOCK_FIELDS_ROOM)
            return 0; /* The size of the table changes, which is rare. */
        long index = read_integer(&text, first >= 0x80 ? 0x7f : first >= 0x40 ? 0x3f : 0x0f);
        int is_named = index || first >= 0x80 ? find_indexed(block, index, field)
                                              : read_string(&text, block, &field->name);
        if (!is_named || (first < 0x80 && !read_string(&text, block, &field->value)))
            return 0;
        if ((first & 0xc0) == 0x40)
            add_entry(block, *field);
        if ((left_bytes -= entry_bytes(*field)) < 0)
            return 0;
    }
    return 1;
}

/* Returns a new reference to `field` as an entry of a table; NULL with an exception. */
static PyObject *
new_entry(Field field)
{
    return Py_BuildValue("(y#y#)", field.name.at, (Py_ssize_t)field.name.size, field.value.at,
                         (Py_ssize_t)field.value.size);
}

/* Does as `new_entry`, but uses an equal entry again that a backend has added recently.
 *
 * nginx adds the same fields with each response, and new objects for them would cost a tenth of an
 * exchange. Clients share none, so that one cannot time its guesses at the fields of another. */
static PyObject *
shared_entry(Field field)
{
    static PyObject *entries[SHARED_ENTRIES];
    size_t hash = field.name.size;
    for (size_t i = 0; i < field.value.size; i++)
        hash = hash * 31 + (uint8_t)field.value.at[i];
    PyObject **entry = &entries[hash % SHARED_ENTRIES];
    if (*entry == NULL || !equals(field_of(*entry).value, field.value) ||
        !equals(field_of(*entry).name, field.name))
        Py_XSETREF(*entry, new_entry(field));
    return Py_XNewRef(*entry);
}

int
commit_block(Decoder *decoder, const Block *block)
{
    if (!block->changes_table)
        return 0;
    for (size_t i = 0; i < block->added_count; i++) {
        PyObject *pair = (block->is_of_backend ? shared_entry : new_entry)(block->added[i]);
        int result = pair == NULL ? -1 : PyList_Append(block->table, pair);
        Py_XDECREF(pair);
        if (result < 0)
            return -1;
    }
    if (PyList_SetSlice(block->table, 0, block->evicted_count, NULL) < 0)
        return -1;
    decoder->_table_bytes = block->table_bytes;
    PyObject *remembered = decoder->_decoded;
    return PyDict_GET_SIZE(remembered) ? succeeded(PyObject_CallMethod(remembered, "forget", NULL))
                                       : 0;
}

static inline void
write_length(Writer *to, size_t size)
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
    int named = 0;
    const uint8_t *index = static_indices[name.size <= STATIC_NAME_BYTES_MAX ? name.size : 0];
    char last = lower_case(name.at[name.size - 1]); /* Many names begin alike. */
    for (; *index; index++) {
        Span known = static_table[*index].name;
        if (known.at[known.size - 1] != last ||
            !(equals(name, known) || equals_in_lower_case(name, known)))
            continue;
        if (equals(value, static_table[*index].value)) {
            append_byte(to, (char)(0x80 | *index));
            return;
        }
        named = named ? named : *index;
    }
    if (named >= 0x0f)
        append_byte(to, 0x0f);
    append_byte(to, (char)(named >= 0x0f ? named - 0x0f : named));
    if (!named) {
        write_length(to, name.size);
        append_in_lower_case(to, name);
    }
    write_length(to, value.size);
    append(to, value);
}

void
encode_fields(Writer *to, const Field *fields, size_t count)
{
    for (size_t i = 0; i < count; i++)
        encode_field(to, fields[i].name, fields[i].value);
}
