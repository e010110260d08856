/* Looks for session keys in a request's SOAP Header, and in responses that may issue a new key.
 *
 * The checks of a response only have to rule out a new key cheaply; if in doubt, Python is called.
 * A pin is the stick-table entry that binds a key to its backend, and a claim asks the cluster to
 * agree on a new pin. The `session` of an exchange is its routing decision, a tuple; the item
 * PINNED_NAME is the field, SOAP element or rule whose key is known to have a pin.
 */
#include "session_keys.h"

#include "decisions.h"
#include "soap_syntax.h"
#include "text_syntax.h"

/* Sets `*xml` to the XML at the start of `body`, without chunk framing; it is absent if the message
 * cannot be SOAP. Returns 1, 0 if only Python can read the body, or -1 with an exception set.
 */
static int
find_xml(Scratch *scratch, Span head, Span body, BodyState body_state, Span *xml)
{
    *xml = NO_SPAN;
    if (!body.size && body_state.is_complete)
        return 1;
    Writer writer = writer_of(scratch->value);
    Span content_type = content_type_of(head, &writer);
    if (writer.has_overflowed)
        return 0;

    /* Python's table classifies the Content-Type: None if it is not SOAP, True for bare XML, and
     * False for attachments or a charset that C cannot read. */
    PyObject *key = PyBytes_FromStringAndSize(content_type.at, content_type.size);
    PyObject *is_plain = key == NULL ? NULL : PyObject_GetItem(PLAIN_XML_OBJECT, key);
    Py_XDECREF(key);
    int is_soap = is_plain != Py_None, is_readable = is_plain == Py_True;
    if (discard_result(is_plain) < 0)
        return -1;
    if (!is_soap)
        return 1;
    if (!is_readable || has_content_encoding(head))
        return 0;

    *xml = (Span){body.at, Py_MIN(body.size, (size_t)SCANNED_BYTES_MAX)};
    if (!body_state.is_chunked)
        return 1;
    Writer content = writer_of(scratch->value);
    int result = read_body(&(BodyState){.is_chunked = 1}, xml->at, xml->at + xml->size, &content);
    *xml = written(&content);
    return result;
}

/* Writes the texts of the Header elements with `names` to `buffer`, separated by zero bytes, as
 * `facts.pack_elements` does in Python. Returns 1, or 0 if Python has to read the XML.
 */
static int
pack_elements(Span xml, PyObject *names, Buffer buffer, Span *packed)
{
    Writer to = writer_of(buffer);
    for (Py_ssize_t i = 0; i < PyTuple_GET_SIZE(names); i++) {
        Span text;
        if (!find_soap_element(xml, span_at(names, i), &text))
            return 0;
        append(&to, text);
        if (text.size) /* The result ends with the last text that is not empty. */
            *packed = written(&to);
        append_byte(&to, '\0');
    }
    return !to.has_overflowed;
}

int
read_soap_header(FastPath *self, Facts *facts, OutgoingRequest *outgoing, PyObject *names,
                 int waits_for_body)
{
    const Request *request = &outgoing->request;
    Span body = request->body, packed = TEXT(""), xml;
    int result = find_xml(&self->scratch, facts->head, body, request->body_state, &xml);
    if (result < 0)
        return -1;

    /* Stop if the request has to wait for its body, or if the caller only wanted to know that. */
    outgoing->awaits_body =
        xml.at != NULL && !body.size && waits_for_body && outgoing->may_await_body;
    if (outgoing->awaits_body || outgoing->must_await_body)
        return 0;
    if (result && xml.at == NULL) /* The request is not SOAP. */
        return 1;

    /* Try C's small XML reader, and then Python's. None means that more of the body is needed. */
    PyObject *elements = NULL;
    if (result && pack_elements(xml, names, self->scratch.path, &packed))
        elements = PyBytes_FromStringAndSize(packed.at, packed.size);
    else if (sync_reactor(self) == 0)
        elements = PyObject_CallFunction(soap_elements_OBJECT, "OOy#Oy#", facts->context,
                                         facts->route, facts->head.at, (Py_ssize_t)facts->head.size,
                                         facts->peer, body.at, (Py_ssize_t)body.size);
    if (elements == NULL || elements == Py_None)
        return discard_result(elements) < 0 ? -1 : count_request(facts, COUNT_BUFFER);
    facts->soap_elements = elements;
    return 1;
}

/* The response --------------------------------------------------------------------------------- */

/* Returns whether a response only repeats the key of its request, and that key still has a valid
 * pin. Many servers repeat the key in each response. `name` is the field or SOAP element with the
 * key.
 */
static int
repeats_key(FastPath *self, const Exchange *exchange, Span name, Span request_key,
            Span response_key)
{
    return request_key.size && equals(request_key, response_key) &&
           equals(name, span_at(exchange->session, PINNED_NAME)) &&
           is_session_valid(self, &exchange->facts, exchange->session);
}

/* Returns whether the field `name` of the response's `head` may have a key that is not pinned yet.
 */
static int
has_new_key_field(FastPath *self, const Exchange *exchange, Span head, Span name)
{
    Writer response_writer = writer_of(self->scratch.value),
           request_writer = writer_of(self->scratch.path);
    Span response_key = field_value(head, name, &response_writer);
    Span request_key =
        response_key.size ? field_value(exchange->facts.head, name, &request_writer) : NO_SPAN;
    return response_writer.has_overflowed || request_writer.has_overflowed ||
           (response_key.size && !repeats_key(self, exchange, name, request_key, response_key));
}

/* Returns whether a SOAP Header element with one of `names` in the response may have a key that is
 * not pinned yet, or -1 with an exception set.
 */
static int
has_new_soap_key(FastPath *self, const Exchange *exchange, Span head, Span body, PyObject *names)
{
    PyObject *elements = exchange->facts.soap_elements;
    Span request_keys = elements == NULL ? NO_SPAN : span_of(elements), xml;
    int result = find_xml(&self->scratch, head, body, exchange->response.body_state, &xml);
    if (result <= 0) /* A body that C cannot read may have a key. */
        return result < 0 ? -1 : 1;
    for (Py_ssize_t i = 0; xml.at != NULL && i < PyTuple_GET_SIZE(names); i++) {
        Span name = span_at(names, i), request_key = NO_SPAN, response_key;
        next_part(&request_keys, '\0', &request_key);
        if (!find_soap_element(xml, name, &response_key) ||
            (response_key.size && !repeats_key(self, exchange, name, request_key, response_key)))
            return 1;
    }
    return 0;
}

int
may_set_cookie(Span lines, Span name)
{
    for (Span value; (value = next_set_cookie(&lines)).at != NULL;)
        if (contains_in_lower_case(value, name))
            return 1;
    return 0;
}

/* Returns whether a request may ask its backend for a new session id. Such a target contains
 * `hint`, and has no value for the parameter `id_parameter`, such as `sid=`, which marks an
 * existing session.
 */
static int
may_request_new_id(Span target, Span hint, Span id_parameter)
{
    if (!contains(target, hint))
        return 0;
    for (Span query = after_first(target, '?'), pair;
         id_parameter.size && next_part(&query, '&', &pair);)
        if (pair.size > id_parameter.size && begins_with(pair, id_parameter))
            return 0;
    return 1;
}

/* Returns whether the Accept-Encoding in `lines` names anything but the lower-case `codings`. */
static int
accepts_other_coding(Span lines, PyObject *codings)
{
    for (Span value; (value = next_field_value(&lines, TEXT("accept-encoding"))).at != NULL;)
        for (Span item; next_part(&value, ',', &item);) {
            Span name = without_blanks(before_first(item, ';'));
            int is_known = 0;
            for (Py_ssize_t i = 0; !is_known && i < PyTuple_GET_SIZE(codings); i++)
                is_known = equals_in_lower_case(name, span_at(codings, i));
            if (!is_known)
                return 1;
        }
    return 0;
}

/* As `may_open_mcp_stream` in Python. */
static int
may_open_mcp_stream(const Facts *facts)
{
    return !facts->lb_cookies.size && begins_with(facts->head, TEXT("GET ")) &&
           contains(facts->head, TEXT("text/event-stream"));
}

void
expect_id(Facts *facts, EditedHead *head, PyObject *id_requests, PyObject *searchable_codings)
{
    Span target = target_of(facts->head);
    PyObject *handshakes = PyTuple_GET_ITEM(id_requests, ID_HANDSHAKES);
    for (Py_ssize_t i = 0; i < PyTuple_GET_SIZE(handshakes); i++) {
        PyObject *handshake = PyTuple_GET_ITEM(handshakes, i);
        if (may_request_new_id(target, span_at(handshake, 0), span_at(handshake, 1)))
            facts->may_be_handshake = 1;
    }
    if (facts->may_be_handshake || (PyTuple_GET_SIZE(handshakes) && may_open_mcp_stream(facts)) ||
        (PyTuple_GET_ITEM(id_requests, ID_INCLUDES_POSTS) == Py_True &&
         begins_with(facts->head, TEXT("POST "))))
        head->needs_python |= accepts_other_coding(lines_of(head), searchable_codings);
}

/* Returns whether the response is a 201 or 202 whose Location may be a new session key. */
static int
names_created_resource(FastPath *self, const Exchange *exchange, Span head)
{
    int status = exchange->response.status;
    return (status == STATUS_CREATED || status == STATUS_ACCEPTED) &&
           has_new_key_field(self, exchange, head, TEXT("location"));
}

/* Returns whether the response to a POST may have a new id in its JSON body, for the sticky rule
 * with this `label`. That is ruled out if the request has already followed a pin of that rule.
 */
static int
may_return_id(const Exchange *exchange, Span label)
{
    int status = exchange->response.status;
    return status <= STATUS_ACCEPTED && begins_with(exchange->facts.head, TEXT("POST ")) &&
           !equals(label, span_at(exchange->session, PINNED_NAME));
}

/* Returns whether one of `steps` finds that the response may begin a session; -1 on an exception.
 */
static int
may_begin_session(FastPath *self, const Exchange *exchange, Span received, PyObject *steps)
{
    Span head = {received.at, received.size - exchange->response.body_bytes};
    int may_begin = 0;
    for (Py_ssize_t i = 0; !may_begin && i < PyTuple_GET_SIZE(steps); i++) {
        PyObject *step = PyTuple_GET_ITEM(steps, i), *argument = PyTuple_GET_ITEM(step, STEP_FIRST);
        switch ((Do)integer_at(step, STEP_DO)) {
        case DO_LEARN_IF_FIELD:
            may_begin = has_new_key_field(self, exchange, head, span_of(argument));
            break;
        case DO_LEARN_IF_COOKIE_SET:
            /* Every response with a Set-Cookie field has this flag. */
            may_begin = exchange->response.may_begin_login &&
                        may_set_cookie(field_lines(head), span_of(argument));
            break;
        case DO_LEARN_IF_HANDSHAKE:
            may_begin = exchange->facts.may_be_handshake;
            break;
        case DO_LEARN_IF_CREATED:
            may_begin = names_created_resource(self, exchange, head);
            break;
        case DO_LEARN_IF_POST:
            may_begin = may_return_id(exchange, span_of(argument));
            break;
        default:
            assert(integer_at(step, STEP_DO) == DO_LEARN_IF_SOAP);
            may_begin = has_new_soap_key(self, exchange, head, without_first(received, head.size),
                                         argument);
        }
    }
    return may_begin;
}

int
learn_session(FastPath *self, Exchange *exchange, Span received, PyObject *steps)
{
    int may_begin = may_begin_session(self, exchange, received, steps);
    if (may_begin <= 0)
        return may_begin < 0 ? -1 : 1;

    /* Waiting means not reading the backend, which is impossible if many HTTP/2 streams share its
     * connection. An event stream whose first event is awaited does not wait either. */
    int can_wait = !exchange->backend_http2.stream.id && !exchange->awaits_first_event;
    if (sync_reactor(self) < 0)
        return -1;
    PyObject *claim = PyObject_CallFunction(
        claim_for_response_OBJECT, CLAIM_FORMAT "y#nO",
        CLAIM_ARGS(exchange, can_wait ? claim_callback_of(self) : Py_NewRef(Py_None)), received.at,
        (Py_ssize_t)received.size, (Py_ssize_t)(received.size - exchange->response.body_bytes),
        boolean(exchange->response.body_state.is_complete));
    /* A bool means that there is no claim to wait for, and says whether C may forward the response.
     */
    if (claim == NULL || PyBool_Check(claim)) {
        int may_forward = claim == Py_True;
        return discard_result(claim) < 0 ? -1 : may_forward;
    }

    /* With a claim set, the result 0 makes the response wait in C instead of going to Python. */
    exchange->claim = claim;
    exchange->claim_started_at = self->now_s;
    exchange->has_claimed_new_session = 1;
    SET(stream, progress_at, exchange->upstream, self->now);
    return 0;
}

int
check_first_event(Exchange *exchange, const ResponsePiece *piece)
{
    if (!piece->body.size)
        return 1;
    /* The result is True if the stream may issue an id, False if it issues none, and None if its
     * first event has not begun. After None, C continues only at a chunk boundary.
     */
    PyObject *may_issue = PyObject_CallFunction(may_issue_id_OBJECT, "y#", piece->body.at,
                                                (Py_ssize_t)piece->body.size);
    int may_forward =
        may_issue == Py_False || (may_issue == Py_None && !piece->state_after.left_bytes);
    exchange->awaits_first_event = may_issue != Py_False;
    if (discard_result(may_issue) < 0)
        return -1;
    return may_forward ? 1 : count_request(&exchange->facts, COUNT_RESPONSE);
}
