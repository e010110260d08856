/* Reads facts (properties of a request or of its response), and fills templates with them.
 *
 * Functions that read a fact return 1; 0 if only Python can determine it; or -1 with an exception
 * set. A fact that the request lacks is not a failure: its value is an absent span, whose `at` is
 * NULL. A template is a tuple of pieces, each a literal text or a fact.
 */
#include "facts.h"

#include "paths.h"

#include <math.h>
#include <sys/random.h>

int
make_scratch(Scratch *scratch)
{
    Buffer text;
    /* The text's buffer starts with one byte; `write_value` grows it. */
    if (!allocate_buffer(&text, 1))
        return 0;
    scratch->text = writer_of(text);
    return allocate_buffer(&scratch->value, READ_BYTES) &&
           allocate_buffer(&scratch->path, READ_BYTES);
}

void
free_scratch(Scratch *scratch)
{
    PyMem_Free(scratch->value.at);
    PyMem_Free(scratch->path.at);
    PyMem_Free(scratch->text.begin);
    Py_CLEAR(scratch->kept_result);
    Py_CLEAR(scratch->kept_response);
}

Facts
copy_facts(const Facts *facts)
{
    Py_INCREF(facts->context);
    Py_INCREF(facts->route);
    Py_INCREF(facts->peer);
    Py_XINCREF(facts->client);
    Py_XINCREF(facts->user);
    Py_XINCREF(facts->soap_elements);
    return *facts;
}

void
clear_facts(Facts *facts)
{
    Py_CLEAR(facts->context);
    Py_CLEAR(facts->route);
    Py_CLEAR(facts->peer);
    Py_CLEAR(facts->client);
    Py_CLEAR(facts->user);
    Py_CLEAR(facts->soap_elements);
}

inline int
is_secure(const Facts *facts)
{
    return facts->client == NULL ? facts->is_peer_secure
                                 : PyTuple_GET_ITEM(facts->client, CLIENT_SECURE) == Py_True;
}

Span
draw_random_bytes(Scratch *scratch, size_t size)
{
    assert(size <= RANDOM_POOL_BYTES);
    /* Refill the pool of random bytes, so that one system call serves many requests. */
    if (scratch->random_bytes_left < size) {
        ssize_t fetched_bytes = getrandom(scratch->random, RANDOM_POOL_BYTES, 0);
        scratch->random_bytes_left = Py_MAX(fetched_bytes, 0);
    }
    if (scratch->random_bytes_left < size)
        return NO_SPAN;
    scratch->random_bytes_left -= size;
    return (Span){scratch->random + scratch->random_bytes_left, size};
}

int
read_request_id(Scratch *scratch, Facts *facts, Span *value)
{
    /* Prefer the id that a trusted proxy has given the request. */
    if (is_relayed(facts)) {
        Writer writer = writer_of(scratch->value);
        *value = request_id_field_of(facts->head, &writer);
        if (writer.has_overflowed)
            return 0;
        if (value->size)
            return 1;
    }
    /* Generate the id only once, so that all uses in one exchange agree. */
    if (!facts->request_id_bytes) {
        Span random_bytes = draw_random_bytes(scratch, REQUEST_ID_BYTES);
        Writer id_writer = ARRAY_WRITER(facts->request_id);
        facts->request_id_bytes = format_hex(random_bytes, &id_writer).size;
        if (!facts->request_id_bytes)
            return 0;
    }
    *value = (Span){facts->request_id, facts->request_id_bytes};
    return 1;
}

int
keep_python_result(Scratch *scratch, PyObject *result, Span *value)
{
    if (result == NULL)
        return -1;
    Py_XSETREF(scratch->kept_result, result);
    *value = span_of(result);
    return 1;
}

int
read_tls_fact(const Facts *facts, PyObject *attribute, Py_ssize_t index, Span *value)
{
    /* A client with TLS details is a `TlsClient`, which is a subclass of `bytes`. */
    if (PyBytes_CheckExact(facts->peer))
        return 1;
    PyObject *found = PyObject_GetAttr(facts->peer, attribute);
    if (found == NULL)
        return -1;
    Span text = index < 0 ? span_of(found) : span_at(found, index);
    if (text.size && found != NO_IDENTITY_OBJECT)
        *value = text;
    Py_DECREF(found); /* The client object keeps the bytes of `*value` alive. */
    return 1;
}

/* Reads one of the three facts that are derived from the normalised path. */
static int
read_path_fact(Scratch *scratch, Writer *writer, const Facts *facts, Fact fact, PyObject *argument,
               Span *value)
{
    Span path = normalised_path_of(scratch, facts);
    if (path.at == NULL)
        return 0;

    /* This fact is present, and empty, if the path matches the `PathTable` in `argument`. */
    if (fact == FACT_PLACE) {
        int found = search_paths(&(PathSearch){NULL, NULL}, argument, path);
        *value = found ? TEXT("") : NO_SPAN;
        return found < 0 ? -1 : 1;
    }

    /* This fact is a capture. `argument` has the pattern, and the index of its star or group. */
    if (fact == FACT_STAR) {
        int found =
            matches_path(PyTuple_GET_ITEM(argument, 0), path, integer_at(argument, 1), value);
        if (!found)
            *value = NO_SPAN;
        return found < 0 ? -1 : 1;
    }

    /* The remaining fact is the path without a prefix of `argument` bytes. */
    *value = without_first(path, Py_MIN(PyLong_AsSize_t(argument), path.size));
    if (!begins_with(*value, TEXT("/"))) {
        APPEND(writer, "/");
        append(writer, *value);
        *value = written(writer);
    }
    return 1;
}

/* Reads the session key that a sticky rule extracts, such as with a regular expression. `argument`
 * has the template piece that says whether the rule reads a field or the request target, and the
 * Python function that finds the key in that text.
 */
static int
read_rule_key(Scratch *scratch, Writer *writer, Span head, PyObject *argument, Span *value)
{
    PyObject *piece = PyTuple_GET_ITEM(argument, 0), *find_key = PyTuple_GET_ITEM(argument, 1);
    Span text = integer_at(piece, PIECE_FACT) == FACT_FIELD
                    ? field_value(head, span_at(piece, PIECE_ARGUMENT), writer)
                    : target_of(head);
    if (!text.size || writer->has_overflowed)
        return 1;
    PyObject *key = PyObject_CallFunction(find_key, "y#", text.at, (Py_ssize_t)text.size);
    int result = keep_python_result(scratch, key, value);
    if (!value->size)
        *value = NO_SPAN;
    return result;
}

/* Reads a fact about a finished exchange, for the access log. */
static int
read_summary_fact(Scratch *scratch, Writer *writer, const ExchangeSummary *summary, Fact fact,
                  PyObject *argument, Span *value)
{
    long long response_unix_ms = (long long)(1000 * summary->response_unix_s);
    Py_ssize_t size;
    PyObject *backend_name;
    /* A response of this node's own has neither a backend nor a session. */
    if (summary->session == NULL && (fact == FACT_BACKEND || fact == FACT_SESSION_KEY))
        return 1;
    switch (fact) {
    case FACT_BACKEND:
        backend_name = GET(backend, name, PyTuple_GET_ITEM(summary->session, BACKEND));
        value->at = PyUnicode_AsUTF8AndSize(backend_name, &size);
        value->size = size;
        return value->at == NULL ? -1 : 1;
    case FACT_SESSION_KEY:
        *value = format_hex(span_at(summary->session, SESSION_KEY), writer);
        return 1;
    case FACT_STATUS:
    case FACT_SENT_BYTES:
        *value = format_decimal(fact == FACT_STATUS ? (size_t)summary->status : summary->sent_bytes,
                                1, writer);
        return 1;
    case FACT_FIRST_BYTE_MS:
    case FACT_TOTAL_MS:
        *value = format_decimal(
            llrint(1000 * (fact == FACT_TOTAL_MS ? summary->total_s : summary->first_byte_s)), 1,
            writer);
        return 1;
    case FACT_PIN_MS: /* The wait for the cluster to agree on the session's backend. */
        *value = format_decimal(llrint(1000 * summary->pin_s), 1, writer);
        return 1;
    case FACT_QUEUE_MS:
    case FACT_CONNECT_MS:
        *value = format_decimal(
            llrint(1000 * (fact == FACT_QUEUE_MS ? summary->queue_s : summary->connect_s)), 1,
            writer);
        return 1;
    case FACT_PIN: /* How the backend was chosen; `argument` has a text for each `Count`. */
        if (summary->session != NULL)
            *value = span_at(argument, integer_at(summary->session, COUNTED));
        return 1;
    case FACT_MILLISECOND:
        *value = format_decimal(response_unix_ms % 1000, 3, writer);
        return 1;
    case FACT_SECOND: /* `argument` is the Python function that formats the time. */
        return keep_python_result(
            scratch, PyObject_CallFunction(argument, "L", response_unix_ms / 1000), value);
    default:
        return 0;
    }
}

/* Reads one fact into `*value`, which must be absent on entry. A value that is not a part of the
 * head may be composed in `writer`. `summary` is NULL until the exchange has finished.
 */
static int
read_fact(Scratch *scratch, Writer *writer, Facts *facts, const ExchangeSummary *summary, Fact fact,
          PyObject *argument, Span *value)
{
    Span head = facts->head, target;
    switch (fact) {
    case FACT_TEXT:
        *value = span_of(argument);
        return 1;
    case FACT_ADDRESS:
        *value = span_of(address_of(facts));
        return 1;
    case FACT_SCHEME: /* Present, and empty, if the client uses TLS. */
        *value = is_secure(facts) ? TEXT("") : NO_SPAN;
        return 1;
    case FACT_USER:
        *value = user_of(facts);
        return 1;
    case FACT_CERTIFICATE: /* `argument` is the index of an item of the client's TLS identity. */
        return read_tls_fact(facts, IDENTITY_OBJECT, PyLong_AsSsize_t(argument), value);
    case FACT_SERVER_NAME:
        return read_tls_fact(facts, SERVER_NAME_OBJECT, -1, value);
    case FACT_REQUEST_ID:
        return read_request_id(scratch, facts, value);
    case FACT_METHOD:
        *value = method_of(head);
        return 1;
    case FACT_HOST:
        *value = host_of(authority_of(head), writer);
        return 1;
    case FACT_TARGET:
    case FACT_QUERY:
        target = target_of(head);
        *value = without_first(target, fact == FACT_QUERY ? before_first(target, '?').size : 0);
        return 1;
    case FACT_PROTOCOL: /* `argument` has the texts for HTTP/1.0, HTTP/1.1 and HTTP/2. */
        *value = span_at(argument, facts->is_http2 ? 2 : !facts->is_http10);
        return 1;
    case FACT_FIELD:
        *value = field_value(head, span_of(argument), writer);
        return 1;
    case FACT_FIELDS_FROM:
        *value = lines_with_name_prefix(head, span_of(argument), writer);
        return 1;
    case FACT_FORWARDING_FIELDS:
        *value = forwarding_lines(head, writer);
        return 1;
    case FACT_COOKIE:
        if (!find_cookies(head, value))
            return 0; /* The request has several Cookie fields. */
        *value = cookie_values(*value, span_of(argument), writer);
        return 1;
    case FACT_LB_COOKIES: /* The values of this proxy's cookies for sticky sessions. */
        *value = facts->lb_cookies.size ? facts->lb_cookies : NO_SPAN;
        return 1;
    case FACT_SOAP_ELEMENTS:
        if (facts->soap_elements != NULL && PyBytes_GET_SIZE(facts->soap_elements))
            *value = span_of(facts->soap_elements);
        return 1;
    case FACT_PARAMETER:
    case FACT_ESCAPED_PARAMETERS: /* Those with an escape in the name, which may be any name. */
        *value = query_parameters(target_of(head),
                                  fact == FACT_PARAMETER ? span_of(argument) : NO_SPAN, writer);
        return 1;
    case FACT_PATH_PARAMETER:
        *value = path_parameter(before_first(target_of(head), '?'), span_of(argument));
        return 1;
    case FACT_PATH:
        *value = before_first(target_of(head), '?');
        return 1;
    case FACT_RULE_KEY:
        return read_rule_key(scratch, writer, head, argument, value);
    case FACT_PATH_BELOW:
    case FACT_STAR:
    case FACT_PLACE:
        return read_path_fact(scratch, writer, facts, fact, argument, value);
    default:
        return summary == NULL ? 0
                               : read_summary_fact(scratch, writer, summary, fact, argument, value);
    }
}

/* Appends `value` to the text in `scratch`, escaped as `escape` says, and grows the buffer. */
static inline Py_ALWAYS_INLINE int
write_value(Scratch *scratch, Span value, Escape escape)
{
    Writer *to = &scratch->text;
    /* The two extra bytes are for the quotes of a JSON string, or for the CR LF of a key. */
    size_t needed = ESCAPED_BYTES_MAX * value.size + 2;
    if (needed > free_bytes_of(to)) {
        size_t used = to->end - to->begin;
        char *text = PyMem_Realloc(to->begin, used + needed);
        if (text == NULL) {
            PyErr_NoMemory();
            return -1;
        }
        *to = writer_at(text, used + needed);
        advance(to, used);
    }

    if (escape == ESCAPE_JSON)
        write_json(to, value);
    else if (escape == ESCAPE_COMBINED)
        write_log_escaped(to, value);
    else
        append(to, value);
    /* In a cache key, an LF ends each fact, and a CR tells an empty fact from an absent one. */
    if (escape == ESCAPE_KEY) {
        if (value.at != NULL)
            APPEND(to, "\r");
        APPEND(to, "\n");
    }
    return !to->has_overflowed;
}

int
fill_template(Scratch *scratch, Facts *facts, const ExchangeSummary *summary, PyObject *template,
              FilledTemplate *filled)
{
    int result = 1;
    scratch->text.end = scratch->text.begin;
    scratch->text.has_overflowed = filled->has_value = 0;
    for (Py_ssize_t i = 0; result > 0 && i < PyTuple_GET_SIZE(template); i++) {
        PyObject *piece = PyTuple_GET_ITEM(template, i);
        PyObject *escape = PyTuple_GET_ITEM(piece, PIECE_ESCAPE);
        Fact fact = integer_at(piece, PIECE_FACT);

        /* Take a shortcut for literal text, which is about every second piece. */
        if (fact == FACT_TEXT && PyLong_Check(escape) && integer_of(escape) == ESCAPE_NONE) {
            Span text = span_at(piece, PIECE_ARGUMENT);
            if (text.size && text.size <= free_bytes_of(&scratch->text)) {
                append(&scratch->text, text);
                continue;
            }
        }

        Span value = NO_SPAN, default_text = span_at(piece, PIECE_DEFAULT);
        Writer writer = writer_of(scratch->value);
        result = read_fact(scratch, &writer, facts, summary, fact,
                           PyTuple_GET_ITEM(piece, PIECE_ARGUMENT), &value);
        if (result > 0 && writer.has_overflowed)
            result = 0;
        if (result <= 0)
            break;
        filled->has_value |= fact != FACT_TEXT && value.size;

        /* `escape` is either a member of `Escape`, or a Python function that escapes the value. */
        if (!value.size && default_text.size)
            result = write_value(scratch, default_text, ESCAPE_NONE);
        else if (PyLong_Check(escape))
            result = write_value(scratch, value, integer_of(escape));
        else if ((result = keep_python_result(scratch,
                                              PyObject_CallFunction(escape, "y#",
                                                                    value.size ? value.at : "",
                                                                    (Py_ssize_t)value.size),
                                              &value)) > 0)
            result = write_value(scratch, value, ESCAPE_NONE);
    }
    filled->text = written(&scratch->text);
    return result;
}
