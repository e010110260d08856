/* Carries out the steps of a route's plan for a response; `plans/steps.py` documents the steps.
 *
 * Unless they say otherwise, functions return 1 to continue, 0 to leave the response to Python, or
 * -1 with an exception set. They may leave through `count_request`, which counts the reason, and
 * returns 0.
 *
 * A plan is a route compiled into steps. An ASK step has Python write the head, and C then
 * continues. A claim asks the cluster to agree on the backend of a new session.
 */
#include "response.h"

#include "../http1_syntax.h"
#include "../python_objects.h"
#include "../span.h"
#include "compression.h"
#include "decisions.h"
#include "facts.h"
#include "session_keys.h"
#include "steps.h"
#include "text_syntax.h"

#include <time.h>

/* Returns whether a response may be a live stream: its Content-Type begins with one of
 * `media_types`, or its field `lines` have one of `field_names`.
 */
static int
may_be_stream(const Response *response, Span lines, PyObject *media_types, PyObject *field_names)
{
    for (Py_ssize_t i = 0; i < PyTuple_GET_SIZE(media_types); i++)
        if (begins_in_lower_case(response->content_type, span_at(media_types, i)))
            return 1;
    return has_field(lines, field_names, 0);
}

int
run_response_steps(FastPath *self, Exchange *exchange, EditedHead *head, PyObject *steps)
{
    const Response *response = &exchange->response;
    int result = 1;
    for (Py_ssize_t i = 0; result > 0 && i < PyTuple_GET_SIZE(steps); i++) {
        PyObject *step = PyTuple_GET_ITEM(steps, i), *first = PyTuple_GET_ITEM(step, STEP_FIRST);
        switch ((Do)integer_at(step, STEP_DO)) {
        case DO_LEAVE:
            result = 0;
            break;
        case DO_WATCH_EVENTS:
            /* The first event of a Server-Sent Events stream may issue a session id. C can check
             * that only in a chunked, uncompressed stream that has the status in `first`.
             */
            exchange->awaits_first_event =
                is_get(exchange->facts.head) &&
                begins_in_lower_case(response->content_type, span_of(EVENT_STREAM_OBJECT));
            result = !exchange->awaits_first_event ||
                     (response->body_state.is_chunked && !response->has_content_encoding &&
                      response->status == integer_of(first));
            break;
        case DO_LEAVE_IF_STREAM:
            /* The route buffers responses for slow clients, except live streams. Python decides on
             * an incomplete response that may be one, unless it is Server-Sent Events.
             */
            exchange->needs_response_buffering = !response->is_event_stream;
            result = response->body_state.is_complete || response->is_event_stream ||
                     !may_be_stream(response, lines_of(head), first,
                                    PyTuple_GET_ITEM(step, STEP_SECOND));
            break;
        case DO_COMPRESS:
            result = choose_compression(self, exchange, head, step);
            break;
        case DO_ASK_IF_COOKIE_SET:
            head->needs_python |= may_set_cookie(lines_of(head), span_of(first));
            break;
        case DO_ASK_IF_LOGIN:
            /* From a certain time on, a possible login (a redirect, or a response that sets a
             * cookie) has to renew the load-balancer cookie.
             */
            head->needs_python |=
                response->may_begin_login &&
                self->now_s >
                    PyFloat_AS_DOUBLE(PyTuple_GET_ITEM(exchange->session, CHECK_LOGINS_FROM));
            break;
        case DO_BY_STATUS: { /* `first` maps each status to further steps. */
            PyObject *status = PyLong_FromLong(response->status);
            PyObject *status_steps = status == NULL ? NULL : PyObject_GetItem(first, status);
            result =
                status_steps == NULL ? -1 : run_response_steps(self, exchange, head, status_steps);
            Py_XDECREF(status);
            Py_XDECREF(status_steps);
            break;
        }
        default:
            result = run_head_step(&self->scratch, &exchange->facts, head, step) < 0 ? -1 : 1;
        }
    }
    return result;
}

/* Has Python write `head` for the response whose original head is `received_head`. Python may also
 * change the status, and a complete `body`.
 */
static int
rewrite_response_in_python(FastPath *self, Exchange *exchange, Span received_head, EditedHead *head,
                           Span *body)
{
    Facts *facts = &exchange->facts;
    /* Generate the request id if there is none yet; Python's placeholders need it. */
    Span request_id;
    int result = read_request_id(&self->scratch, facts, &request_id);
    if (result <= 0 || sync_reactor(self) < 0)
        return result ? -1 : 0;
    PyObject *rewritten = PyObject_CallFunction(
        response_head_OBJECT, REQUEST_FORMAT VARIABLES_FORMAT "Oy#y#O", REQUEST_ARGS(facts),
        VARIABLES_ARGS(facts), exchange->session, received_head.at, (Py_ssize_t)received_head.size,
        body->at, (Py_ssize_t)body->size, boolean(has_complete_sized_body(&exchange->response)));
    Py_XSETREF(self->scratch.kept_response, rewritten);
    if (rewritten == NULL)
        return -1;

    /* Python has returned the status, the head and the body. */
    exchange->response.status = (int)integer_at(rewritten, 0);
    *body = span_at(rewritten, 2);
    return body->size <= (size_t)READ_BYTES && replace_whole_head(head, span_at(rewritten, 1));
}

/* Returns whether a request may be a browser's submission of a form. Python decides whether its
 * response gets this node's cookie; see `may_have_withheld_cookie`.
 */
static int
may_be_posted_form(Span request_head)
{
    if (!begins_with(request_head, TEXT("POST ")))
        return 0;
    Span lines = after_first(request_head, '\n'), same_lines = lines;
    return equals(next_field_value(&lines, TEXT("sec-fetch-mode")), TEXT("navigate")) ||
           next_field_value(&same_lines, TEXT("upgrade-insecure-requests")).at != NULL;
}

/* Finishes `head` after the steps: begins any compression, and adds this node's own fields, such as
 * its cookie. If C cannot write the head, Python writes all of it.
 */
static int
complete_head(FastPath *self, Exchange *exchange, Span received_head, EditedHead *head, Span *body)
{
    const Response *response = &exchange->response;
    Span cookie_lines = span_at(exchange->session, COOKIE_LINES);
    if (cookie_lines.size && may_be_posted_form(exchange->facts.head))
        head->needs_python = 1;
    if (head->needs_python || !may_grow(head, cookie_lines.size, 0)) {
        /* A response that Python rewrites can be compressed only if its body is complete. If it is
         * not, Python takes over the exchange. */
        return head->coding == NULL || has_complete_sized_body(response)
                   ? rewrite_response_in_python(self, exchange, received_head, head, body)
                   : 0;
    }
    int result = head->coding == NULL ? 1 : begin_compression(self, exchange, head, body);
    write_added_fields(&head->text, lines_of(head), cookie_lines, response, time(NULL));
    return result;
}

/* Passes the exchange, with the response's field `lines`, to its pool's sample of sessions. */
static int
take_sample(FastPath *self, const Exchange *exchange, Span lines)
{
    if (sync_reactor(self) < 0)
        return -1;
    PyObject *returned = PyObject_CallFunction(
        take_sample_OBJECT, REQUEST_FORMAT "Oiy#", REQUEST_ARGS(&exchange->facts),
        exchange->session, exchange->response.status, lines.at, (Py_ssize_t)lines.size);
    return discard_result(returned) < 0 ? -1 : 1;
}

int
read_first_piece(FastPath *self, Exchange *exchange, size_t size, ResponsePiece *piece)
{
    Response *response = &exchange->response;
    EditedHead head = {.text = writer_of(self->out),
                       .reserved_bytes = READ_BYTES + HEAD_ENDING_BYTES_MAX};
    if (!read_response(self->in, size, !exchange->is_head_request, &head.text, response))
        return count_request(&exchange->facts, COUNT_RESPONSE);
    response->is_event_stream =
        !response->body_state.is_complete &&
        begins_in_lower_case(response->content_type, span_of(EVENT_STREAM_OBJECT));
    Span received_head = {self->in, size - response->body_bytes};
    piece->body = (Span){self->in + received_head.size, response->body_bytes};

    /* The plan's `learning` steps find out whether the response may begin a sticky session. */
    PyObject *plan = GET(route, plan, exchange->facts.route);
    int result = run_response_steps(self, exchange, &head, AS(Plan, plan)->response);
    /* A response that has waited for its session's claim is parsed again, and not claimed twice. */
    if (result > 0 && !exchange->has_claimed_new_session)
        result = learn_session(self, exchange, (Span){self->in, size}, AS(Plan, plan)->learning);
    if (result > 0)
        result = complete_head(self, exchange, received_head, &head, &piece->body);
    if (result > 0 && self->now_s >= meter_of(exchange->session)->sample_at)
        result = take_sample(self, exchange, lines_of(&head));
    Py_XDECREF(head.coding);
    if (result <= 0)
        /* Neither an exception nor a wait for the cluster counts as leaving the response to Python.
         */
        return result < 0 || exchange->claim != NULL
                   ? 0
                   : count_request(&exchange->facts, COUNT_RESPONSE);

    if (exchange->facts.is_http10) /* An HTTP/1.0 client does not understand chunks. */
        replace_chunked_line(&head, TEXT(""));
    end_head(&head.text, exchange->is_last_request);
    if (head.text.has_overflowed)
        return count_request(&exchange->facts, COUNT_RESPONSE);
    piece->head = written(&head.text);
    piece->state_after = response->body_state;
    piece->state_before =
        (BodyState){.is_chunked = response->body_state.is_chunked,
                    .is_close_delimited = response->body_state.is_close_delimited};
    /* `record_forwarded_piece` adds the bytes of each piece, including this one. */
    response->body_bytes = 0;
    return 1;
}
