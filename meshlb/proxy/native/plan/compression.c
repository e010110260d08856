#include "compression.h"

#include "../http2/syntax.h"
#include "../python_objects.h"
#include "steps.h"
#include "text_syntax.h"

/* The fields of `ResponseCoding`. */
enum { CODING_LINES, CODING_PACK, CODING_BEGIN };

/* Returns a new reference to the item of `codings` for a response; NULL: for Python, or an
 * exception. `names` are those of the fields on which it depends. */
static PyObject *
find_coding(FastPath *self, const Exchange *exchange, const Head *head, PyObject *codings,
            PyObject *names)
{
    Writer room = writer_of(self->scratch.value), text = writer_of(self->scratch.path);
    append(&text, (Span){head->text.begin + TEXT("HTTP/1.1 ").size, 3});
    append(&text, accepted_codings(exchange->facts.head, &room));
    for (Span lines = lines_of(head), line; next_part(&lines, '\n', &line) && line.size;)
        if (has_field(line, names, 0)) {
            APPEND(&text, "\n");
            append(&text, (Span){line.at, line.size - 1});
        }
    if (room.has_overflowed || text.has_overflowed)
        return NULL;
    PyObject *key = PyBytes_FromStringAndSize(text.begin, written(&text).size);
    if (key == NULL)
        return NULL;
    PyObject *coding = PyObject_GetItem(codings, key);
    Py_DECREF(key);
    return coding;
}

/* Removes the fields with `names`, which describe the body as it came; keeps a weak ETag. */
static void
describe_compressed(Head *head, PyObject *names, Buffer room)
{
    Writer tag = writer_of(room);
    write_weak_tag(&tag, lines_of(head));
    head->text.has_overflowed |= tag.has_overflowed;
    remove_fields(head, names);
    replace_text(&head->text, (Span){lines_of(head).at, 0}, written(&tag));
    APPEND(&head->text, CHUNKED_LINE);
}

int
plan_compression(FastPath *self, const Exchange *exchange, Head *head, PyObject *step)
{
    const Response *response = &exchange->response;
    if (response->is_coded ||
        (!exchange->is_head && has_length(response->rest) &&
         response->body_bytes + response->rest.left_bytes < (size_t)LEAST_BYTES))
        return 1;
    PyObject *names = PyTuple_GET_ITEM(step, STEP_SECOND);
    PyObject *coding = find_coding(self, exchange, head, PyTuple_GET_ITEM(step, STEP_FIRST),
                                   PyTuple_GET_ITEM(names, 0));
    if (coding == NULL && !PyErr_Occurred())
        return 0;
    if (coding == NULL || coding == Py_None)
        return succeeded(coding) < 0 ? -1 : 1;
    Py_XSETREF(head->coding, coding);
    Span added = span_at(coding, CODING_LINES);
    head->is_for_python |=
        exchange->is_head || !may_grow(head, added.size + 2 * (size_t)SHORT_LINE_ROOM, 0);
    if (head->is_for_python)
        return 1;
    if (PyTuple_GET_ITEM(coding, CODING_PACK) != Py_None)
        describe_compressed(head, PyTuple_GET_ITEM(names, 1), self->scratch.value);
    replace_text(&head->text, (Span){lines_of(head).at, 0}, added);
    return 1;
}

/* Makes `*body` the bytes that a call has returned, and keeps them until the next piece. */
static int
use_compressed(FastPath *self, PyObject *packed, Span *body)
{
    Py_XSETREF(self->scratch.head, packed);
    if (packed == NULL)
        return -1;
    *body = span_of(packed);
    return 1;
}

int
begin_compression(FastPath *self, Exchange *exchange, Head *head, Span *body)
{
    PyObject *pack = PyTuple_GET_ITEM(head->coding, CODING_PACK);
    if (pack == Py_None)
        return 1;
    if (is_whole(&exchange->response)) {
        PyObject *packed = PyObject_CallFunction(pack, "y#", body->at, (Py_ssize_t)body->size);
        if (use_compressed(self, packed, body) < 0)
            return -1;
        char room[SHORT_LINE_ROOM];
        Writer line = ARRAY_WRITER(room);
        write_content_length(&line, body->size);
        return body->size <= (size_t)READ_BYTES && !line.has_overflowed &&
               replace_chunked_line(head, written(&line));
    }
    if (exchange->backend.stream.id) /* Python may have to read any of its frames once more. */
        return 0;
    Py_XSETREF(exchange->compressor,
               PyObject_CallFunctionObjArgs(
                   PyTuple_GET_ITEM(head->coding, CODING_BEGIN),
                   boolean(has_length(exchange->response.rest)),
                   boolean(!exchange->stream.id && !exchange->facts.is_http10), NULL));
    return exchange->compressor == NULL ? -1 : 1;
}

int
compress_piece(FastPath *self, Exchange *exchange, Piece *piece)
{
    Span content = content_of(piece->body, piece->before, self->translated);
    if (content.at == NULL)
        return 0;
    PyObject *packed = call_method(exchange->compressor, "pass_on", "y#O", content.at,
                                   (Py_ssize_t)content.size, boolean(piece->rest.is_over));
    if (use_compressed(self, packed, &piece->body) < 0)
        return -1;
    piece->before = (Rest){0};
    return !piece->head.size || piece->head.size + piece->body.size <= self->out.size;
}
