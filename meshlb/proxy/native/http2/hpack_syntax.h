/* HPACK (RFC 7541): decodes and encodes header blocks.
 *
 * The dynamic table stays in Python's `hpack.Decoder`. A block is decoded without changing it,
 * and `commit_block` changes it afterwards. So until then Python can still decode the same block,
 * and it alone says what is wrong with a malformed one.
 */

#pragma once

#include "../http1_syntax.h"
#include "../span.h"
#include "../structs/http2.h"

/* Fields of one block, of which browsers use one for each cookie; more are for Python. */
#define BLOCK_FIELDS_ROOM 256

/* Fills the tables from those of `core.protocols.http2.hpack`. */
void fill_hpack_tables(void);

/* The fields of one block or of consecutive ones, and their changes to the dynamic table. */
typedef struct {
    Field fields[BLOCK_FIELDS_ROOM];
    size_t count;
    PyObject *table; /* Python's list, with the oldest entry first. `added` continues it. */
    Field added[BLOCK_FIELDS_ROOM];
    size_t added_count, evicted_count;
    long table_bytes, room_bytes;
    int changes_table;
    int is_of_backend;
    Writer strings; /* It holds the strings that had to be unpacked. */
} Block;

/* Does as `hpack.list_size`. Neither a block nor the lines of HTTP/1.1 for `fields` are larger. */
size_t list_bytes(const Field *fields, size_t count);

/* Prepares `block` for the next blocks of `decoder`. `strings` has room for twice their size. */
void begin_decoding(Decoder *decoder, Buffer strings, Block *block);

/* Decodes `text` as `decoder` would, and adds its fields to `block`; 0: for Python. */
int decode_block(Decoder *decoder, Span text, Block *block);

/* Makes the changes of `block` to the table of `decoder`; -1 with an exception. */
int commit_block(Decoder *decoder, const Block *block);

/* Writes a field as `hpack.encode` does, with its name in lower case. */
void encode_field(Writer *to, Span name, Span value);

/* Does as `hpack.encode`. */
void encode_fields(Writer *to, const Field *fields, size_t count);
