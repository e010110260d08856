#include "compression.h"

#include "../http2/syntax.h"
#include "../python_objects.h"
#include "steps.h"
#include "text_syntax.h"

/* The fields of `ResponseCoding`. */
enum { CODING_LINES, CODING_PACK, CODING_BEGIN };

/* Returns a new reference to the item of `codings` for a response; NULL with an exception. `names`
 * are those of the fields on which it depends. */
static PyObject *
find_coding(FastPath *self, const Exchange *exchange, const Head *head, PyObject *codings,
            PyObject *names)
{
    Span accepted = accepted_codings(exchange->facts.head, self->scratch.value);
    Span lines = lines_of(head), line;
    PyObject *key = PyBytes_FromStringAndSize(NULL, accepted.size + (head->end - head->begin));
    if (key == NULL)
        return NULL;
    char *begin = PyBytes_AS_STRING(key),
         *to = append(begin, behind((Span){head->begin, head->end - head->begin}, ' ').at, 3);
    if (accepted.size)
        to = append(to, accepted.at, accepted.size);
    while (next_part(&lines, '\n', &line) && line.size)
        if (has_field(line, names, 0))
            to = append(APPEND(to, "\n"), line.at, line.size - 1);
    if (_PyBytes_Resize(&key, to - begin) < 0)
        return NULL;
    PyObject *coding = PyObject_GetItem(codings, key);
    Py_DECREF(key);
    return coding;
}

/* Removes the fields with `names`, which describe the body as it came; keeps a weak ETag. */
static void
describe_compressed(Head *head, PyObject *names, char *room)
{
    /* With the status line and Content-Type, the tag has fitted into a read. */
    char *end = write_weak_tag(room, lines_of(head));
    remove_fields(head, names);
    replace_text(head, (Span){lines_of(head).at, 0}, (Span){room, end - room});
    head->end = write_chunked_line(head->end);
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
    if (coding == NULL || coding == Py_None)
        return succeeded(coding) < 0 ? -1 : 1;
    Py_XSETREF(head->coding, coding);
    Span added = span_at(coding, CODING_LINES);
    head->is_for_python |=
        exchange->is_head || head->limit - head->end < (ptrdiff_t)added.size + 2 * SHORT_LINE_ROOM;
    if (head->is_for_python)
        return 1;
    if (PyTuple_GET_ITEM(coding, CODING_PACK) != Py_None)
        describe_compressed(head, PyTuple_GET_ITEM(names, 1), self->scratch.value);
    replace_text(head, (Span){lines_of(head).at, 0}, added);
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
        char line[SHORT_LINE_ROOM];
        return body->size <= (size_t)READ_BYTES &&
               replace_chunked_line(head,
                                    (Span){line, write_content_length(line, body->size) - line});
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
    PyObject *packed = call_method(exchange->compressor, "pass_on", "y#O", content.at,
                                   (Py_ssize_t)content.size, boolean(piece->rest.is_over));
    if (use_compressed(self, packed, &piece->body) < 0)
        return -1;
    piece->before = (Rest){0};
    return !piece->head.size || piece->head.size + piece->body.size <= out_bytes();
}
