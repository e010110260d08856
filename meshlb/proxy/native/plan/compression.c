/* Compresses responses with Python's libraries. Unless they say otherwise, functions return 1, 0 to
 * leave the response to Python, or -1 with an exception set.
 */
#include "compression.h"

#include "../http2/syntax.h"
#include "../python_objects.h"
#include "steps.h"
#include "text_syntax.h"

/* The fields of `ResponseCoding`, which is Python's decision on a kind of response. */
enum {
    CODING_LINES,       /* The Content-Encoding and Vary lines to add. */
    CODING_COMPRESS,    /* Compresses a complete body; None if this client gets it uncompressed. */
    CODING_START_STREAM /* Makes the compressor for a body that arrives in pieces. */
};

/* Looks up a response in `codings`, Python's cache of decisions. The key consists of the status,
 * the request's Accept-Encoding, and the response's fields that have one of `names`.
 *
 * Returns a new reference to a `ResponseCoding`, or to None if the response stays unchanged.
 * Returns NULL if the key is too long, or with an exception set.
 */
static PyObject *
find_coding(FastPath *self, const Exchange *exchange, const EditedHead *head, PyObject *codings,
            PyObject *names)
{
    Writer value_writer = writer_of(self->scratch.value),
           key_writer = writer_of(self->scratch.path);
    append(&key_writer, (Span){head->text.begin + TEXT("HTTP/1.1 ").size, 3});
    append(&key_writer, accepted_codings(exchange->facts.head, &value_writer));
    for (Span lines = lines_of(head), line; next_part(&lines, '\n', &line) && line.size;)
        if (has_field(line, names, 0)) {
            APPEND(&key_writer, "\n");
            append(&key_writer, (Span){line.at, line.size - 1});
        }
    if (value_writer.has_overflowed || key_writer.has_overflowed)
        return NULL;
    PyObject *key = PyBytes_FromStringAndSize(key_writer.begin, written(&key_writer).size);
    if (key == NULL)
        return NULL;
    PyObject *coding = PyObject_GetItem(codings, key);
    Py_DECREF(key);
    return coding;
}

/* Adjusts `head` for a compressed body. This removes the fields with `names`, which describe the
 * original body, makes the ETag weak, and announces a chunked body.
 */
static void
adjust_head_for_compression(EditedHead *head, PyObject *names, Buffer buffer)
{
    Writer etag_line = writer_of(buffer);
    write_weak_etag(&etag_line, lines_of(head));
    head->text.has_overflowed |= etag_line.has_overflowed;
    remove_fields(head, names, Py_None);
    replace_text(&head->text, (Span){lines_of(head).at, 0}, written(&etag_line));
    APPEND(&head->text, CHUNKED_LINE);
}

int
choose_compression(FastPath *self, const Exchange *exchange, EditedHead *head, PyObject *step)
{
    const Response *response = &exchange->response;
    /* Skip a body that is already encoded, or known to be too short to gain from compression. */
    if (response->has_content_encoding ||
        (!exchange->is_head_request && has_length(response->body_state) &&
         response->body_bytes + response->body_state.left_bytes < (size_t)COMPRESS_BYTES_MIN))
        return 1;

    /* `step` is the route's instruction to compress. Its first argument is the cache of decisions.
     * The second, `names`, has two tuples: the fields that the decision depends on, and those to
     * remove.
     */
    PyObject *names = PyTuple_GET_ITEM(step, STEP_SECOND);
    PyObject *coding = find_coding(self, exchange, head, PyTuple_GET_ITEM(step, STEP_FIRST),
                                   PyTuple_GET_ITEM(names, 0));
    if (coding == NULL && !PyErr_Occurred())
        return 0;
    if (coding == NULL || coding == Py_None)
        return discard_result(coding) < 0 ? -1 : 1;

    Py_XSETREF(head->coding, coding);
    Span added_lines = span_at(coding, CODING_LINES);
    /* Apart from those lines, the head needs space for a weak ETag and for the framing line. With
     * `needs_python`, Python writes the whole head instead.
     */
    head->needs_python |= exchange->is_head_request ||
                          !may_grow(head, added_lines.size + 2 * (size_t)SHORT_LINE_BYTES, 0);
    if (head->needs_python)
        return 1;
    if (PyTuple_GET_ITEM(coding, CODING_COMPRESS) != Py_None)
        adjust_head_for_compression(head, PyTuple_GET_ITEM(names, 1), self->scratch.value);
    replace_text(&head->text, (Span){lines_of(head).at, 0}, added_lines);
    return 1;
}

/* Points `*body` at `compressed`, the result of a Python call, and keeps that alive until the next
 * piece. This steals the reference. Returns 1, or -1 if `compressed` is NULL.
 */
static int
use_compressed(FastPath *self, PyObject *compressed, Span *body)
{
    Py_XSETREF(self->scratch.kept_response, compressed);
    if (compressed == NULL)
        return -1;
    *body = span_of(compressed);
    return 1;
}

int
begin_compression(FastPath *self, Exchange *exchange, EditedHead *head, Span *body)
{
    PyObject *compress = PyTuple_GET_ITEM(head->coding, CODING_COMPRESS);
    if (compress == Py_None) /* The client accepts no coding, so only Vary was needed. */
        return 1;

    if (has_complete_sized_body(&exchange->response)) {
        PyObject *compressed =
            PyObject_CallFunction(compress, "y#", body->at, (Py_ssize_t)body->size);
        if (use_compressed(self, compressed, body) < 0)
            return -1;
        char line_buffer[SHORT_LINE_BYTES];
        Writer line = ARRAY_WRITER(line_buffer);
        write_content_length(&line, body->size);
        return body->size <= (size_t)READ_BYTES && !line.has_overflowed &&
               replace_chunked_line(head, written(&line));
    }

    /* Leave a streamed body from an HTTP/2 backend to Python, which may have to read any of its
     * frames again. */
    if (exchange->backend_http2.stream.id)
        return 0;
    /* The arguments: whether the body has a stated length, and whether the client takes chunks. */
    Py_XSETREF(exchange->compressor,
               PyObject_CallFunctionObjArgs(
                   PyTuple_GET_ITEM(head->coding, CODING_START_STREAM),
                   boolean(has_length(exchange->response.body_state)),
                   boolean(!exchange->stream.id && !exchange->facts.is_http10), NULL));
    return exchange->compressor == NULL ? -1 : 1;
}

int
compress_piece(FastPath *self, Exchange *exchange, ResponsePiece *piece)
{
    Span content = dechunked_content(piece->body, piece->state_before, self->translated);
    if (content.at == NULL)
        return 0;
    PyObject *compressed =
        call_method(exchange->compressor, "pass_on", "y#O", content.at, (Py_ssize_t)content.size,
                    boolean(piece->state_after.is_complete));
    if (use_compressed(self, compressed, &piece->body) < 0)
        return -1;
    /* The backend's framing does not apply to the new bytes. */
    piece->state_before = (BodyState){0};
    /* The first piece has to fit into `self->out` together with its head. */
    return !piece->head.size || piece->head.size + piece->body.size <= self->out.size;
}
