/* The module `_hooks`: functions by which tests compare parts of the fast path with Python.
 *
 * A result of None means that the fast path would leave the input to Python.
 */

#include "in_flight.h"
#include "http1_syntax.h"
#include "http2/control.h"
#include "http2/hpack_syntax.h"
#include "http2/syntax.h"
#include "plan/facts.h"
#include "plan/soap_syntax.h"
#include "plan/paths.h"
#include "plan/rate_limits.h"
#include "python_objects.h"
#include "span.h"
#include "tls_syntax.h"
#include "writer.h"

/* The most room that a hook's output gets; see `limit_output`. */
static size_t output_bytes_max = SIZE_MAX;

/* Allocates the buffer of `*out`; 0 if there is no memory. */
static int
begin_output(Writer *out, size_t size)
{
    Buffer buffer;
    if (!allocate_buffer(&buffer, Py_MIN(size, output_bytes_max)))
        return 0;
    *out = writer_of(buffer);
    return 1;
}

/* Frees the buffer of `out`, and returns its bytes; None after an overflow, or unless `is_done`. */
static PyObject *
end_output(Writer *out, int is_done)
{
    Span text = is_done ? written(out) : NO_SPAN;
    PyObject *result = Py_BuildValue("y#", text.at, (Py_ssize_t)text.size);
    PyMem_Free(out->begin);
    return result;
}

PyDoc_STRVAR(limit_output_doc, "limit_output(size)\n\n"
                               "Shrink the buffers to which the other hooks write; -1 ends that.");

static PyObject *
hook_limit_output(PyObject *Py_UNUSED(module), PyObject *size)
{
    output_bytes_max = (size_t)PyLong_AsSsize_t(size);
    return PyErr_Occurred() ? NULL : Py_NewRef(Py_None);
}

PyDoc_STRVAR(write_each_kind_doc,
             "write_each_kind(memory, size) -> bytes | None\n\n"
             "Use each kind of write on the first `size` bytes of a bytearray.");

static PyObject *
hook_write_each_kind(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *memory;
    Py_ssize_t size;
    if (!PyArg_ParseTuple(args, "Yn", &memory, &size))
        return NULL;
    Writer to = writer_at(PyByteArray_AS_STRING(memory), size);
    APPEND(&to, "text");
    append_byte(&to, ' ');
    append_in_lower_case(&to, TEXT("LOWER "));
    append_decimal(&to, 7, 3);
    append_decimal(&to, UINT64_MAX, 1);
    replace_text(&to, (Span){to.begin, 0}, TEXT("first "));
    return Py_BuildValue("y#", written(&to).at, (Py_ssize_t)written(&to).size);
}

PyDoc_STRVAR(read_request_doc,
             "read_request(chunk, cookie_names) -> "
             "(forward, host, lb_cookies, body, is_over, is_chunked, left_bytes, is_last) | None"
             "\n\n"
             "What goes to the backend for a usual request, without the lines about its client.");

static PyObject *
hook_read_request(PyObject *module, PyObject *args)
{
    (void)module;
    Py_ssize_t size;
    const char *head;
    PyObject *names;
    if (!PyArg_ParseTuple(args, "y#S", &head, &size, &names))
        return NULL;
    if (size > READ_BYTES)
        Py_RETURN_NONE;
    Request request = {0};
    Writer out;
    if (!allocate_buffer(&request.lb_cookies_buffer, SESSION_CACHE_KEY_BYTES_MAX) ||
        !begin_output(&out, out_buffer_bytes())) {
        PyMem_Free(request.lb_cookies_buffer.at);
        return PyErr_NoMemory();
    }
    int done =
        read_request(head, size, &out, &request) && write_cookies(&request, span_of(names), &out);
    if (done && request.opens_websocket)
        APPEND(&out, WEBSOCKET_LINES);
    PyObject *result =
        !done || out.has_overflowed
            ? Py_NewRef(Py_None)
            : Py_BuildValue("(y#y#y#y#iinO)", out.begin, (Py_ssize_t)written(&out).size,
                            request.host.at, (Py_ssize_t)request.host.size, request.lb_cookies.at,
                            (Py_ssize_t)request.lb_cookies.size, request.body.at,
                            (Py_ssize_t)request.body.size, request.body_state.is_complete,
                            request.body_state.is_chunked,
                            (Py_ssize_t)request.body_state.left_bytes,
                            request.is_last ? Py_True : Py_False);
    PyMem_Free(request.lb_cookies_buffer.at);
    PyMem_Free(out.begin);
    return result;
}

PyDoc_STRVAR(read_response_doc,
             "read_response(pieces, is_head, is_last, at_s) -> "
             "(forward, status, idle_s, may_begin_login, body_bytes, is_over, is_chunked, "
             "left_bytes, closes)"
             " | None\n\n"
             "What goes to the client for a usual response, of which `pieces` have come.");

static PyObject *
hook_read_response(PyObject *module, PyObject *args)
{
    (void)module;
    Py_ssize_t size, more_bytes, cookie_bytes = 0;
    const char *chunk, *more, *cookie_lines = "";
    int is_head, is_last;
    long long at_s;
    if (!PyArg_ParseTuple(args, "(y#y#)ppL|y#", &chunk, &size, &more, &more_bytes, &is_head,
                          &is_last, &at_s, &cookie_lines, &cookie_bytes))
        return NULL;
    if (size > READ_BYTES || more_bytes > READ_BYTES || cookie_bytes > READ_BYTES)
        Py_RETURN_NONE;
    Writer out;
    if (!begin_output(&out, out_buffer_bytes() + READ_BYTES))
        return PyErr_NoMemory();
    Response response;
    int done = read_response(chunk, size, !is_head, &out, &response);
    if (done) {
        write_added_fields(&out, field_lines((Span){out.begin, out.end - out.begin}),
                           (Span){cookie_lines, cookie_bytes}, &response, at_s);
        end_head(&out, is_last);
        append(&out, (Span){chunk + size - response.body_bytes, response.body_bytes});
    }
    if (done && more_bytes) {
        done = read_body(&response.body_state, more, more + more_bytes, NULL);
        append(&out, (Span){more, more_bytes});
        response.body_bytes += more_bytes;
    }
    PyObject *result =
        !done || out.has_overflowed
            ? Py_NewRef(Py_None)
            : Py_BuildValue("(y#iiiniini)", out.begin, (Py_ssize_t)written(&out).size,
                            response.status, response.idle_s, response.may_begin_login,
                            (Py_ssize_t)response.body_bytes, response.body_state.is_complete,
                            response.body_state.is_chunked,
                            (Py_ssize_t)response.body_state.left_bytes, response.closes_connection);
    PyMem_Free(out.begin);
    return result;
}

PyDoc_STRVAR(read_switch_doc, "read_switch(chunk) -> bytes | None\n\n"
                              "What goes to the client for a usual 101 that accepts a WebSocket.");

static PyObject *
hook_read_switch(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *chunk;
    if (!PyArg_ParseTuple(args, "S", &chunk))
        return NULL;
    Writer out;
    if (!begin_output(&out, PyBytes_GET_SIZE(chunk) + HEAD_ENDING_BYTES_MAX))
        return PyErr_NoMemory();
    UpgradeResponse accepted;
    int done =
        read_upgrade_response(PyBytes_AS_STRING(chunk), PyBytes_GET_SIZE(chunk), &out, &accepted);
    if (done)
        end_upgrade_response(&out, &accepted);
    return end_output(&out, done);
}

PyDoc_STRVAR(find_soap_element_doc,
             "find_soap_element(xml, name) -> bytes | None\n\n"
             "The text of an element in the Header of an ordinary envelope.");

static PyObject *
hook_find_soap_element(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *xml, *name;
    Span text;
    if (!PyArg_ParseTuple(args, "SS", &xml, &name))
        return NULL;
    if (!find_soap_element(span_of(xml), span_of(name), &text))
        Py_RETURN_NONE;
    return PyBytes_FromStringAndSize(text.at, text.size);
}

PyDoc_STRVAR(read_block_doc,
             "read_block(decoder, block, has_body) -> bytes | None\n\n"
             "The head of HTTP/1.1 for a header block, by which `decoder` goes on.");

static PyObject *
hook_read_block(PyObject *Py_UNUSED(module), PyObject *args)
{
    Decoder *decoder;
    PyObject *text;
    int has_body;
    if (!PyArg_ParseTuple(args, "O!Sp", Decoder_class, &decoder, &text, &has_body))
        return NULL;
    if (PyBytes_GET_SIZE(text) > FRAME_BYTES_MAX)
        Py_RETURN_NONE;
    DecodedBlock block;
    Buffer strings;
    Writer head;
    if (!allocate_buffer(&strings, 2 * PyBytes_GET_SIZE(text)) ||
        !begin_output(&head, READ_BYTES)) {
        PyMem_Free(strings.at);
        return PyErr_NoMemory();
    }
    begin_decoding(decoder, strings, &block);
    int done = decode_block(decoder, span_of(text), &block) &&
               translate_request(block.fields, block.count, &has_body, &head);
    PyObject *result = end_output(&head, done);
    if (result != NULL && done && commit_table_changes(decoder, &block) < 0)
        Py_CLEAR(result);
    PyMem_Free(strings.at);
    return result;
}

PyDoc_STRVAR(apply_frame_doc,
             "apply_frame(session, frame) -> bytes | None\n\n"
             "The reply to a control frame of a client, by which `session` goes on.");

static PyObject *
hook_apply_frame(PyObject *Py_UNUSED(module), PyObject *args)
{
    Http2Session *session;
    PyObject *bytes;
    if (!PyArg_ParseTuple(args, "O!S", Http2Session_class, &session, &bytes))
        return NULL;
    Frame frame;
    Span text = span_of(bytes), payload;
    if (session->_block_stream_id || !next_frame(&text, &frame) ||
        !apply_control_frame(session, &frame))
        Py_RETURN_NONE;
    char room[32];
    Writer reply = ARRAY_WRITER(room);
    if (needs_ack(&frame, &payload))
        write_frame(&reply, frame.type, ACK, 0, payload);
    return PyBytes_FromStringAndSize(room, written(&reply).size);
}

PyDoc_STRVAR(write_block_doc, "write_block(head) -> bytes\n\n"
                              "The header block for a head that `read_response` has written.");

static PyObject *
hook_write_block(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *head;
    if (!PyArg_ParseTuple(args, "S", &head))
        return NULL;
    Writer block;
    if (!begin_output(&block, 2 * PyBytes_GET_SIZE(head)))
        return PyErr_NoMemory();
    translate_response(span_of(head), &block);
    return end_output(&block, 1);
}

PyDoc_STRVAR(read_response_block_doc,
             "read_response_block(decoder, block) -> (lines, length) | None\n\n"
             "As `response_lines` of a backend's header block, by which `decoder` goes on.");

static PyObject *
hook_read_response_block(PyObject *Py_UNUSED(module), PyObject *args)
{
    Decoder *decoder;
    PyObject *text;
    if (!PyArg_ParseTuple(args, "O!S", Decoder_class, &decoder, &text))
        return NULL;
    DecodedBlock block;
    DeclaredBody body;
    Buffer strings;
    Writer lines = {0};
    if (!allocate_buffer(&strings, 2 * PyBytes_GET_SIZE(text)))
        return PyErr_NoMemory();
    begin_decoding(decoder, strings, &block);
    block.is_from_backend = 1;
    int done = decode_block(decoder, span_of(text), &block) &&
               begin_output(&lines, header_list_bytes(block.fields, block.count) +
                                        STATUS_LINES_BYTES_MAX) &&
               write_response_lines(block.fields, block.count, &lines, &body);
    PyObject *result = NULL;
    if (!done && !PyErr_Occurred())
        result = Py_NewRef(Py_None);
    else if (done && commit_table_changes(decoder, &block) == 0)
        result = Py_BuildValue("(y#L)", lines.begin, (Py_ssize_t)written(&lines).size, body.length);
    PyMem_Free(strings.at);
    PyMem_Free(lines.begin);
    return result;
}

PyDoc_STRVAR(write_request_block_doc,
             "write_request_block(head) -> (block, list_bytes, wants_trailers) | None\n\n"
             "As `HeadEncoder.encode`, for a head that `read_request` has written.");

static PyObject *
hook_write_request_block(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *head;
    if (!PyArg_ParseTuple(args, "S", &head))
        return NULL;
    RequestFields list;
    if (!list_request_fields(span_of(head), TEXT("http"), &list))
        Py_RETURN_NONE;
    size_t size = header_list_bytes(list.fields, list.count);
    Writer block;
    if (!begin_output(&block, size))
        return PyErr_NoMemory();
    encode_fields(&block, list.fields, list.count);
    return Py_BuildValue("(NnO)", end_output(&block, 1), (Py_ssize_t)size,
                         boolean(list.wants_trailers));
}

PyDoc_STRVAR(find_route_doc, "find_route(paths, path) -> Route | None\n\n"
                             "The first of `PathTable.matching`.");

static PyObject *
hook_find_route(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *paths, *path;
    if (!PyArg_ParseTuple(args, "O!S", PathTable_class, &paths, &path))
        return NULL;
    if (!begins_with(span_of(path), TEXT("/")))
        return PyErr_Format(PyExc_ValueError, "the path has no slash");
    PathSearch search = {NULL, NULL};
    int found = search_paths(&search, paths, span_of(path));
    return found < 0 ? NULL : Py_NewRef(found ? search.found : Py_None);
}

PyDoc_STRVAR(fill_doc, "fill(template, head, lb_cookies, address) -> bytes | None\n\n"
                       "The text for a `head` that `read_request` takes.");

static PyObject *
hook_fill(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *template, *head, *lb_cookies, *address, *result = NULL;
    if (!PyArg_ParseTuple(args, "O!SSS", &PyTuple_Type, &template, &head, &lb_cookies, &address))
        return NULL;
    Facts facts = {.head = span_of(head), .peer = address, .lb_cookies = span_of(lb_cookies)};
    Scratch scratch = {0};
    FilledTemplate filled;
    int done =
        make_scratch(&scratch) ? fill_template(&scratch, &facts, NULL, template, &filled) : 0;
    if (done >= 0)
        result =
            done ? PyBytes_FromStringAndSize(filled.text.at, filled.text.size) : Py_NewRef(Py_None);
    free_scratch(&scratch);
    return result;
}

PyDoc_STRVAR(admit_doc, "admit(limit, key, now) -> bool\n\n"
                        "As `Limit.admit`; False: that has to be asked.");

static PyObject *
hook_admit(PyObject *module, PyObject *args)
{
    (void)module;
    PyObject *limit, *key, *now;
    if (!PyArg_ParseTuple(args, "OSO!", &limit, &key, &PyFloat_Type, &now))
        return NULL;
    int is_beyond, done = try_admit(limit, key, now, &is_beyond);
    return done < 0 ? NULL : PyBool_FromLong(done);
}

static PyObject *
hook_offers_ticket(PyObject *Py_UNUSED(module), PyObject *record)
{
    return PyBool_FromLong(offers_ticket(span_of(record)));
}

static PyMethodDef hook_methods[] = {
    {"limit_output", hook_limit_output, METH_O, limit_output_doc},
    {"write_each_kind", hook_write_each_kind, METH_VARARGS, write_each_kind_doc},
    {"offers_ticket", hook_offers_ticket, METH_O, NULL},
    {"admit", hook_admit, METH_VARARGS, admit_doc},
    {"apply_frame", hook_apply_frame, METH_VARARGS, apply_frame_doc},
    {"fill", hook_fill, METH_VARARGS, fill_doc},
    {"find_route", hook_find_route, METH_VARARGS, find_route_doc},
    {"read_block", hook_read_block, METH_VARARGS, read_block_doc},
    {"write_block", hook_write_block, METH_VARARGS, write_block_doc},
    {"read_response_block", hook_read_response_block, METH_VARARGS, read_response_block_doc},
    {"write_request_block", hook_write_request_block, METH_VARARGS, write_request_block_doc},
    {"read_request", hook_read_request, METH_VARARGS, read_request_doc},
    {"read_response", hook_read_response, METH_VARARGS, read_response_doc},
    {"find_soap_element", hook_find_soap_element, METH_VARARGS, find_soap_element_doc},
    {"read_switch", hook_read_switch, METH_VARARGS, read_switch_doc},
    {NULL, NULL, 0, NULL},
};

static struct PyModuleDef module = {
    PyModuleDef_HEAD_INIT,
    .m_name = "tests.native._hooks",
    .m_size = -1,
    .m_methods = hook_methods,
};

PyMODINIT_FUNC PyInit__hooks(void);

PyMODINIT_FUNC
PyInit__hooks(void)
{
    init_char_classes();
    if (import_constants() < 0 || find_slots() < 0)
        return NULL;
    fill_hpack_tables();
    return PyModule_Create(&module);
}
