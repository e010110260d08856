/* Decodes and encodes header blocks with HPACK (RFC 7541).
 *
 * The dynamic table stays in Python's `hpack.Decoder`. Decoding a block does not change the table;
 * `commit_table_changes` does that afterwards. Until then, the same block can still be left to
 * Python, which is also the only code that reports what is wrong with a malformed block.
 */

#pragma once

#include "../http1_syntax.h"
#include "../span.h"
#include "../structs/http2.h"

/* The most fields in a header block; Python handles larger blocks. Browsers send one field for each
 * cookie.
 */
#define BLOCK_FIELDS_MAX 256

/* Fills the static table and the Huffman tables from `core.protocols.http2.hpack`. Call this before
 * any other function of this file.
 */
void fill_hpack_tables(void);

/* The fields of one header block or of consecutive ones, and their uncommitted changes to the
 * dynamic table. */
typedef struct {
    Field fields[BLOCK_FIELDS_MAX];
    size_t count;

    /* The current dynamic table is `table` followed by `added`, without the first `evicted_count`
     * entries. */
    PyObject *table; /* Python's list, with the oldest entry first. */
    Field added[BLOCK_FIELDS_MAX];
    size_t added_count, evicted_count;
    long table_bytes, table_bytes_max; /* The size of that table, and its limit. */
    int changes_table;

    int is_from_backend; /* The peer is a backend, whose table entries may be shared. */
    Writer strings;      /* The memory for the strings that were Huffman-encoded. */
} DecodedBlock;

/* Returns the size of a header list as HTTP/2 limits count it, like `hpack.list_size`. Neither the
 * encoded block nor the HTTP/1.1 lines for `fields` are larger than that.
 */
size_t header_list_bytes(const Field *fields, size_t count);

/* Prepares `block` for the next header blocks of `decoder`. The buffer `strings` needs twice their
 * encoded size.
 */
void begin_decoding(Decoder *decoder, Buffer strings, DecodedBlock *block);

/* Decodes `encoded` as `decoder` would, and adds its fields to `block`. Returns 1, or 0 to leave it
 * to Python.
 */
int decode_block(Decoder *decoder, Span encoded, DecodedBlock *block);

/* Applies the changes in `block` to the dynamic table of `decoder`. Returns 0, or -1 with an
 * exception set.
 */
int commit_table_changes(Decoder *decoder, const DecodedBlock *block);

/* Encodes a field as `hpack.encode` does: with its name in lower case, and without the dynamic
 * table or Huffman coding.
 */
void encode_field(Writer *to, Span name, Span value);

/* Calls `encode_field` for each of the `fields`. */
void encode_fields(Writer *to, const Field *fields, size_t count);
