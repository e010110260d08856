#include "facts.h"

#include "paths.h"

#include <math.h>
#include <sys/random.h>

int
make_scratch(Scratch *scratch)
{
    Buffer text;
    if (!allocate(&text, 1))
        return 0;
    scratch->text = writer_of(text);
    return allocate(&scratch->value, READ_BYTES) && allocate(&scratch->path, READ_BYTES);
}

void
free_scratch(Scratch *scratch)
{
    PyMem_Free(scratch->value.at);
    PyMem_Free(scratch->path.at);
    PyMem_Free(scratch->text.begin);
    Py_CLEAR(scratch->made);
    Py_CLEAR(scratch->head);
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
draw(Scratch *scratch, size_t size)
{
    assert(size <= RANDOM_ROOM);
    if (scratch->random_bytes < size) {
        ssize_t drawn = getrandom(scratch->random, RANDOM_ROOM, 0);
        scratch->random_bytes = Py_MAX(drawn, 0);
    }
    if (scratch->random_bytes < size)
        return NO_SPAN;
    scratch->random_bytes -= size;
    return (Span){scratch->random + scratch->random_bytes, size};
}

int
read_request_id(Scratch *scratch, Facts *facts, Span *value)
{
    if (is_relayed(facts)) {
        Writer room = writer_of(scratch->value);
        *value = stated_request_id(facts->head, &room);
        if (room.has_overflowed)
            return 0;
        if (value->size)
            return 1;
    }
    if (!facts->request_id_bytes) {
        Span drawn = draw(scratch, REQUEST_ID_BYTES);
        Writer id = ARRAY_WRITER(facts->request_id);
        facts->request_id_bytes = in_hex(drawn, &id).size;
        if (!facts->request_id_bytes)
            return 0;
    }
    *value = (Span){facts->request_id, facts->request_id_bytes};
    return 1;
}

int
read_result(Scratch *scratch, PyObject *result, Span *value)
{
    if (result == NULL)
        return -1;
    Py_XSETREF(scratch->made, result);
    *value = span_of(result);
    return 1;
}

int
read_fact_of_tls(const Facts *facts, PyObject *attribute, Py_ssize_t at, Span *value)
{
    if (PyBytes_CheckExact(facts->peer))
        return 1;
    PyObject *found = PyObject_GetAttr(facts->peer, attribute);
    if (found == NULL)
        return -1;
    Span text = at < 0 ? span_of(found) : span_at(found, at);
    if (text.size && found != NO_IDENTITY_OBJECT)
        *value = text;
    Py_DECREF(found); /* The client keeps it. */
    return 1;
}

static int
read_fact_of_path(Scratch *scratch, Writer *room, const Facts *facts, Fact fact, PyObject *argument,
                  Span *value)
{
    Span path = path_of(scratch, facts);
    if (path.at == NULL)
        return 0;
    if (fact == FACT_PLACE) {
        int found = try_paths(&(Search){NULL, NULL}, argument, path);
        *value = found ? TEXT("") : NO_SPAN;
        return found < 0 ? -1 : 1;
    }
    if (fact == FACT_STAR) {
        int found =
            matches_path(PyTuple_GET_ITEM(argument, 0), path, integer_at(argument, 1), value);
        if (!found)
            *value = NO_SPAN;
        return found < 0 ? -1 : 1;
    }
    *value = without_first(path, Py_MIN(PyLong_AsSize_t(argument), path.size));
    if (!begins_with(*value, TEXT("/"))) {
        APPEND(room, "/");
        append(room, *value);
        *value = written(room);
    }
    return 1;
}

static int
read_rule_key(Scratch *scratch, Writer *room, Span head, PyObject *argument, Span *value)
{
    PyObject *piece = PyTuple_GET_ITEM(argument, 0), *find = PyTuple_GET_ITEM(argument, 1);
    Span text = integer_at(piece, PIECE_FACT) == FACT_FIELD
                    ? field_value(head, span_at(piece, PIECE_ARGUMENT), room)
                    : target_of(head);
    if (!text.size || room->has_overflowed)
        return 1;
    PyObject *key = PyObject_CallFunction(find, "y#", text.at, (Py_ssize_t)text.size);
    int done = read_result(scratch, key, value);
    if (!value->size)
        *value = NO_SPAN;
    return done;
}

static int
read_fact_of_ending(Scratch *scratch, Writer *room, const Ending *ending, Fact fact,
                    PyObject *argument, Span *value)
{
    long long answered_ms = (long long)(1000 * ending->answered_unix_s);
    Py_ssize_t size;
    PyObject *object;
    if (ending->session == NULL && (fact == FACT_BACKEND || fact == FACT_SESSION_KEY))
        return 1;
    switch (fact) {
    case FACT_BACKEND:
        object = GET(backend, name, PyTuple_GET_ITEM(ending->session, BACKEND));
        value->at = PyUnicode_AsUTF8AndSize(object, &size);
        value->size = size;
        return value->at == NULL ? -1 : 1;
    case FACT_SESSION_KEY:
        *value = in_hex(span_at(ending->session, SESSION_KEY), room);
        return 1;
    case FACT_STATUS:
    case FACT_SENT_BYTES:
        *value =
            in_decimal(fact == FACT_STATUS ? (size_t)ending->status : ending->sent_bytes, 1, room);
        return 1;
    case FACT_FIRST_BYTE_MS:
    case FACT_TOTAL_MS:
        *value = in_decimal(
            llrint(1000 * (fact == FACT_TOTAL_MS ? ending->total_s : ending->first_byte_s)), 1,
            room);
        return 1;
    case FACT_PIN_MS:
        *value = in_decimal(llrint(1000 * ending->pin_s), 1, room);
        return 1;
    case FACT_QUEUE_MS:
    case FACT_CONNECT_MS:
        *value = in_decimal(
            llrint(1000 * (fact == FACT_QUEUE_MS ? ending->queue_s : ending->connect_s)), 1, room);
        return 1;
    case FACT_PIN:
        if (ending->session != NULL)
            *value = span_at(argument, integer_at(ending->session, COUNTED));
        return 1;
    case FACT_MILLISECOND:
        *value = in_decimal(answered_ms % 1000, 3, room);
        return 1;
    case FACT_SECOND:
        return read_result(scratch, PyObject_CallFunction(argument, "L", answered_ms / 1000),
                           value);
    default:
        return 0;
    }
}

/* Reads one fact into `value`, which is absent before. `ending` is NULL until the end. */
static int
read_fact(Scratch *scratch, Writer *room, Facts *facts, const Ending *ending, Fact fact,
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
    case FACT_SCHEME:
        *value = is_secure(facts) ? TEXT("") : NO_SPAN;
        return 1;
    case FACT_USER:
        *value = user_of(facts);
        return 1;
    case FACT_CERTIFICATE:
        return read_fact_of_tls(facts, IDENTITY_OBJECT, PyLong_AsSsize_t(argument), value);
    case FACT_SERVER_NAME:
        return read_fact_of_tls(facts, SERVER_NAME_OBJECT, -1, value);
    case FACT_REQUEST_ID:
        return read_request_id(scratch, facts, value);
    case FACT_METHOD:
        *value = method_of(head);
        return 1;
    case FACT_HOST:
        *value = host_of(authority_of(head), room);
        return 1;
    case FACT_TARGET:
    case FACT_QUERY:
        target = target_of(head);
        *value = without_first(target, fact == FACT_QUERY ? before(target, '?').size : 0);
        return 1;
    case FACT_PROTOCOL:
        *value = span_at(argument, facts->is_http2 ? 2 : !facts->is_http10);
        return 1;
    case FACT_FIELD:
        *value = field_value(head, span_of(argument), room);
        return 1;
    case FACT_FIELDS_FROM:
        *value = lines_from(head, span_of(argument), room);
        return 1;
    case FACT_COOKIE:
        if (!find_cookies(head, value))
            return 0;
        *value = cookie_values(*value, span_of(argument), room);
        return 1;
    case FACT_LB_COOKIES:
        *value = facts->lb_cookies.size ? facts->lb_cookies : NO_SPAN;
        return 1;
    case FACT_SOAP_ELEMENTS:
        if (facts->soap_elements != NULL && PyBytes_GET_SIZE(facts->soap_elements))
            *value = span_of(facts->soap_elements);
        return 1;
    case FACT_PARAMETER:
    case FACT_ESCAPED_PARAMETERS:
        *value =
            parameters(target_of(head), fact == FACT_PARAMETER ? span_of(argument) : NO_SPAN, room);
        return 1;
    case FACT_PATH_PARAMETER:
        *value = path_parameter(before(target_of(head), '?'), span_of(argument));
        return 1;
    case FACT_PATH:
        *value = before(target_of(head), '?');
        return 1;
    case FACT_RULE_KEY:
        return read_rule_key(scratch, room, head, argument, value);
    case FACT_PATH_BELOW:
    case FACT_STAR:
    case FACT_PLACE:
        return read_fact_of_path(scratch, room, facts, fact, argument, value);
    default:
        return ending == NULL ? 0
                              : read_fact_of_ending(scratch, room, ending, fact, argument, value);
    }
}

/* Writes `value` behind the text in `scratch`. */
static inline Py_ALWAYS_INLINE int
write_value(Scratch *scratch, Span value, Escape escape)
{
    Writer *to = &scratch->text;
    size_t needed = ESCAPED_BYTES_MAX * value.size + 2;
    if (needed > room_left(to)) {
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
        write_combined(to, value);
    else
        append(to, value);
    if (escape == ESCAPE_KEY) {
        if (value.at != NULL)
            APPEND(to, "\r");
        APPEND(to, "\n");
    }
    return !to->has_overflowed;
}

int
fill(Scratch *scratch, Facts *facts, const Ending *ending, PyObject *template, Filled *filled)
{
    int done = 1;
    scratch->text.end = scratch->text.begin;
    scratch->text.has_overflowed = filled->has_value = 0;
    for (Py_ssize_t i = 0; done > 0 && i < PyTuple_GET_SIZE(template); i++) {
        PyObject *piece = PyTuple_GET_ITEM(template, i);
        PyObject *escape = PyTuple_GET_ITEM(piece, PIECE_ESCAPE);
        Fact fact = integer_at(piece, PIECE_FACT);
        if (fact == FACT_TEXT && PyLong_Check(escape) && integer_of(escape) == ESCAPE_NONE) {
            Span text = span_at(piece, PIECE_ARGUMENT); /* Every second piece is such a constant. */
            if (text.size && text.size <= room_left(&scratch->text)) {
                append(&scratch->text, text);
                continue;
            }
        }
        Span value = NO_SPAN, otherwise = span_at(piece, PIECE_DEFAULT);
        Writer room = writer_of(scratch->value);
        done = read_fact(scratch, &room, facts, ending, fact,
                         PyTuple_GET_ITEM(piece, PIECE_ARGUMENT), &value);
        if (done > 0 && room.has_overflowed)
            done = 0;
        if (done <= 0)
            break;
        filled->has_value |= fact != FACT_TEXT && value.size;
        if (!value.size && otherwise.size)
            done = write_value(scratch, otherwise, ESCAPE_NONE);
        else if (PyLong_Check(escape))
            done = write_value(scratch, value, integer_of(escape));
        else if ((done = read_result(scratch,
                                     PyObject_CallFunction(escape, "y#", value.size ? value.at : "",
                                                           (Py_ssize_t)value.size),
                                     &value)) > 0)
            done = write_value(scratch, value, ESCAPE_NONE);
    }
    filled->text = written(&scratch->text);
    return done;
}
