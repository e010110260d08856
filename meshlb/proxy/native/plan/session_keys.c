#include "session_keys.h"

#include "decisions.h"
#include "soap_syntax.h"
#include "text_syntax.h"

/* Finds the XML in the start of a `body`; it is absent if the message cannot be SOAP. */
static int
find_xml(Scratch *scratch, Span head, Span body, Rest rest, Span *xml)
{
    *xml = NO_SPAN;
    if (!body.size && rest.is_over)
        return 1;
    Writer room = writer_of(scratch->value);
    Span kind = content_type_of(head, &room);
    if (room.has_overflowed)
        return 0;
    PyObject *key = PyBytes_FromStringAndSize(kind.at, kind.size);
    PyObject *is_plain = key == NULL ? NULL : PyObject_GetItem(PLAIN_XML_OBJECT, key);
    Py_XDECREF(key);
    int is_soap = is_plain != Py_None, is_readable = is_plain == Py_True;
    if (succeeded(is_plain) < 0)
        return -1;
    if (!is_soap)
        return 1;
    if (!is_readable || has_content_encoding(head))
        return 0;
    *xml = (Span){body.at, Py_MIN(body.size, (size_t)SCANNED_BYTES_MAX)};
    if (!rest.is_chunked)
        return 1;
    Writer content = writer_of(scratch->value);
    int done = read_body(&(Rest){.is_chunked = 1}, xml->at, xml->at + xml->size, &content);
    *xml = written(&content);
    return done;
}

/* Does as `facts.pack_elements`, in `room`. */
static int
pack_elements(Span xml, PyObject *names, Buffer room, Span *packed)
{
    Writer to = writer_of(room);
    for (Py_ssize_t i = 0; i < PyTuple_GET_SIZE(names); i++) {
        Span text;
        if (!find_soap_element(xml, span_at(names, i), &text))
            return 0;
        append(&to, text);
        if (text.size)
            *packed = written(&to);
        append_byte(&to, '\0');
    }
    return !to.has_overflowed;
}

int
read_soap_header(FastPath *self, Facts *facts, Outgoing *outgoing, PyObject *names, int is_needed)
{
    const Request *request = &outgoing->request;
    Span body = request->body, packed = TEXT(""), xml;
    int done = find_xml(&self->scratch, facts->head, body, request->rest, &xml);
    if (done < 0)
        return -1;
    outgoing->awaits_body = xml.at != NULL && !body.size && is_needed && outgoing->may_await_body;
    if (outgoing->awaits_body || outgoing->must_await_body)
        return 0;
    if (done && xml.at == NULL)
        return 1;
    PyObject *elements = NULL;
    if (done && pack_elements(xml, names, self->scratch.path, &packed))
        elements = PyBytes_FromStringAndSize(packed.at, packed.size);
    else if (sync_reactor(self) == 0)
        elements = PyObject_CallFunction(soap_elements_OBJECT, "OOy#Oy#", facts->context,
                                         facts->route, facts->head.at, (Py_ssize_t)facts->head.size,
                                         facts->peer, body.at, (Py_ssize_t)body.size);
    if (elements == NULL || elements == Py_None)
        return succeeded(elements) < 0 ? -1 : count(facts, COUNT_BUFFER);
    facts->soap_elements = elements;
    return 1;
}

/* The response --------------------------------------------------------------------------------- */

/* Returns whether a response gives the key whose pin its request has followed. Many servers repeat
 * that in each response. */
static int
repeats_key(FastPath *self, const Exchange *exchange, Span name, Span sent, Span given)
{
    return sent.size && equals(sent, given) &&
           equals(name, span_at(exchange->session, PINNED_NAME)) &&
           session_holds(self, &exchange->facts, exchange->session);
}

static int
has_new_key_field(FastPath *self, const Exchange *exchange, Span head, Span name)
{
    Writer given_room = writer_of(self->scratch.value), sent_room = writer_of(self->scratch.path);
    Span given = field_value(head, name, &given_room);
    Span sent = given.size ? field_value(exchange->facts.head, name, &sent_room) : NO_SPAN;
    return given_room.has_overflowed || sent_room.has_overflowed ||
           (given.size && !repeats_key(self, exchange, name, sent, given));
}

static int
has_new_soap_key(FastPath *self, const Exchange *exchange, Span head, Span body, PyObject *names)
{
    PyObject *elements = exchange->facts.soap_elements;
    Span all_sent = elements == NULL ? NO_SPAN : span_of(elements), xml;
    int done = find_xml(&self->scratch, head, body, exchange->response.rest, &xml);
    if (done <= 0)
        return done < 0 ? -1 : 1;
    for (Py_ssize_t i = 0; xml.at != NULL && i < PyTuple_GET_SIZE(names); i++) {
        Span name = span_at(names, i), sent = NO_SPAN, given;
        next_part(&all_sent, '\0', &sent);
        if (!find_soap_element(xml, name, &given) ||
            (given.size && !repeats_key(self, exchange, name, sent, given)))
            return 1;
    }
    return 0;
}

int
sets_cookie(Span lines, Span name)
{
    for (Span value; (value = next_set_cookie(&lines)).at != NULL;)
        if (contains_in_lower_case(value, name))
            return 1;
    return 0;
}

/* Returns whether `target` has `hint`, and no parameter with a value behind `unless`. */
static int
asks_for_id(Span target, Span hint, Span unless)
{
    if (!contains(target, hint))
        return 0;
    for (Span query = behind(target, '?'), pair; unless.size && next_part(&query, '&', &pair);)
        if (pair.size > unless.size && begins_with(pair, unless))
            return 0;
    return 1;
}

static int
names_created_resource(FastPath *self, const Exchange *exchange, Span head)
{
    int status = exchange->response.status;
    return (status == STATUS_CREATED || status == STATUS_ACCEPTED) &&
           has_new_key_field(self, exchange, head, TEXT("location"));
}

/* Returns whether the JSON of the response may have an id for the rule with this `label`. */
static int
may_return_id(const Exchange *exchange, Span label)
{
    int status = exchange->response.status;
    return status <= STATUS_ACCEPTED && begins_with(exchange->facts.head, TEXT("POST ")) &&
           !equals(label, span_at(exchange->session, PINNED_NAME));
}

/* Returns -1 with an exception. */
static int
may_begin_session(FastPath *self, const Exchange *exchange, Span received, PyObject *steps)
{
    Span head = {received.at, received.size - exchange->response.body_bytes};
    int may = 0;
    for (Py_ssize_t i = 0; !may && i < PyTuple_GET_SIZE(steps); i++) {
        PyObject *step = PyTuple_GET_ITEM(steps, i), *first = PyTuple_GET_ITEM(step, STEP_FIRST);
        switch ((Do)integer_at(step, STEP_DO)) {
        case DO_LEARN_IF_FIELD:
            may = has_new_key_field(self, exchange, head, span_of(first));
            break;
        case DO_LEARN_IF_COOKIE_SET:
            may = exchange->response.may_begin_login &&
                  sets_cookie(field_lines(head), span_of(first));
            break;
        case DO_LEARN_IF_TARGET_HAS:
            may = asks_for_id(target_of(exchange->facts.head), span_of(first),
                              span_at(step, STEP_SECOND));
            break;
        case DO_LEARN_IF_CREATED:
            may = names_created_resource(self, exchange, head);
            break;
        case DO_LEARN_IF_POST:
            may = may_return_id(exchange, span_of(first));
            break;
        default:
            assert(integer_at(step, STEP_DO) == DO_LEARN_IF_SOAP);
            may = has_new_soap_key(self, exchange, head, without_first(received, head.size), first);
        }
    }
    return may;
}

int
look_for_session(FastPath *self, Exchange *exchange, Span received, PyObject *steps)
{
    int may = may_begin_session(self, exchange, received, steps);
    if (may <= 0)
        return may < 0 ? -1 : 1;
    /* A connection that many streams share cannot pause. */
    int can_wait = !exchange->backend.stream.id && !exchange->awaits_first_event;
    if (sync_reactor(self) < 0)
        return -1;
    PyObject *claim = PyObject_CallFunction(
        claim_for_response_OBJECT, CLAIMING "y#nO",
        CLAIMING_OF(exchange, can_wait ? after_claim_of(self) : Py_NewRef(Py_None)), received.at,
        (Py_ssize_t)received.size, (Py_ssize_t)(received.size - exchange->response.body_bytes),
        boolean(exchange->response.rest.is_over));
    if (claim == NULL || PyBool_Check(claim)) {
        int done = claim == Py_True;
        return succeeded(claim) < 0 ? -1 : done;
    }
    exchange->claim = claim;
    exchange->claimed_at = self->now_s;
    exchange->has_learned = 1;
    SET(stream, progress_at, exchange->upstream, self->now);
    return 0;
}

int
watch_events(Exchange *exchange, const Piece *piece)
{
    if (!piece->body.size)
        return 1;
    PyObject *issues = PyObject_CallFunction(may_issue_id_OBJECT, "y#", piece->body.at,
                                             (Py_ssize_t)piece->body.size);
    int done = issues == Py_False || (issues == Py_None && !piece->rest.left_bytes);
    exchange->awaits_first_event = issues != Py_False;
    if (succeeded(issues) < 0)
        return -1;
    return done ? 1 : count(&exchange->facts, COUNT_RESPONSE);
}
