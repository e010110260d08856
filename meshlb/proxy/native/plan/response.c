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

static int
may_be_stream(const Response *response, Span lines, PyObject *kinds, PyObject *names)
{
    for (Py_ssize_t i = 0; i < PyTuple_GET_SIZE(kinds); i++)
        if (begins_in_lower_case(response->kind, span_at(kinds, i)))
            return 1;
    return has_field(lines, names, 0);
}

int
take_response_steps(FastPath *self, Exchange *exchange, Head *head, PyObject *steps)
{
    const Response *response = &exchange->response;
    int done = 1;
    for (Py_ssize_t i = 0; done > 0 && i < PyTuple_GET_SIZE(steps); i++) {
        PyObject *step = PyTuple_GET_ITEM(steps, i), *first = PyTuple_GET_ITEM(step, STEP_FIRST);
        switch ((Do)integer_at(step, STEP_DO)) {
        case DO_LEAVE:
            done = 0;
            break;
        case DO_WATCH_EVENTS:
            exchange->awaits_first_event =
                is_get(exchange->facts.head) &&
                begins_in_lower_case(response->kind, span_of(EVENT_STREAM_OBJECT));
            done = !exchange->awaits_first_event ||
                   (response->rest.is_chunked && !response->is_coded &&
                    response->status == integer_of(first));
            break;
        case DO_LEAVE_IF_STREAM:
            exchange->is_buffered = !response->is_events;
            done = response->rest.is_over || response->is_events ||
                   !may_be_stream(response, lines_of(head), first,
                                  PyTuple_GET_ITEM(step, STEP_SECOND));
            break;
        case DO_COMPRESS:
            done = plan_compression(self, exchange, head, step);
            break;
        case DO_ASK_IF_COOKIE_SET:
            head->is_for_python |= sets_cookie(lines_of(head), span_of(first));
            break;
        case DO_ASK_IF_LOGIN:
            head->is_for_python |=
                response->may_begin_login &&
                self->now_s >
                    PyFloat_AS_DOUBLE(PyTuple_GET_ITEM(exchange->session, CHECK_LOGINS_FROM));
            break;
        case DO_BY_STATUS: {
            PyObject *status = PyLong_FromLong(response->status);
            PyObject *chosen = status == NULL ? NULL : PyObject_GetItem(first, status);
            done = chosen == NULL ? -1 : take_response_steps(self, exchange, head, chosen);
            Py_XDECREF(status);
            Py_XDECREF(chosen);
            break;
        }
        default:
            done = change_head(&self->scratch, &exchange->facts, head, step) < 0 ? -1 : 1;
        }
    }
    return done;
}

/* Lets Python write `head` for the response with `received_head`, and perhaps change `body`. */
static int
ask_for_response(FastPath *self, Exchange *exchange, Span received_head, Head *head, Span *body)
{
    Facts *facts = &exchange->facts;
    Span id;
    int done = read_request_id(&self->scratch, facts, &id);
    if (done <= 0 || sync_reactor(self) < 0)
        return done ? -1 : 0;
    PyObject *answer = PyObject_CallFunction(
        response_head_OBJECT, ASKING VARIABLES "Oy#y#O", ASKING_OF(facts), VARIABLES_OF(facts),
        exchange->session, received_head.at, (Py_ssize_t)received_head.size, body->at,
        (Py_ssize_t)body->size, boolean(is_whole(&exchange->response)));
    Py_XSETREF(self->scratch.head, answer);
    if (answer == NULL)
        return -1;
    exchange->response.status = (int)integer_at(answer, 0);
    *body = span_at(answer, 2);
    return body->size <= (size_t)READ_BYTES && use_text(head, span_at(answer, 1));
}

/* Adds this node's lines to `head` after the steps, or lets Python write all of it. */
static int
complete_head(FastPath *self, Exchange *exchange, Span received_head, Head *head, Span *body)
{
    const Response *response = &exchange->response;
    Span cookie_lines = span_at(exchange->session, COOKIE_LINES);
    if (head->is_for_python || !may_grow(head, cookie_lines.size, 0))
        return head->coding == NULL || is_whole(response)
                   ? ask_for_response(self, exchange, received_head, head, body)
                   : 0;
    int done = head->coding == NULL ? 1 : begin_compression(self, exchange, head, body);
    write_own_lines(&head->text, lines_of(head), cookie_lines, response, time(NULL));
    return done;
}

static int
take_sample(FastPath *self, const Exchange *exchange, Span lines)
{
    if (sync_reactor(self) < 0)
        return -1;
    PyObject *result = PyObject_CallFunction(
        take_sample_OBJECT, ASKING "Oiy#", ASKING_OF(&exchange->facts), exchange->session,
        exchange->response.status, lines.at, (Py_ssize_t)lines.size);
    return succeeded(result) < 0 ? -1 : 1;
}

int
read_first_piece(FastPath *self, Exchange *exchange, size_t size, Piece *piece)
{
    Response *response = &exchange->response;
    Head head = {.text = writer_of(self->out), .reserved_bytes = READ_BYTES + ENDING_ROOM};
    if (!read_response(self->in, size, !exchange->is_head, &head.text, response))
        return count(&exchange->facts, COUNT_RESPONSE);
    response->is_events = !response->rest.is_over &&
                          begins_in_lower_case(response->kind, span_of(EVENT_STREAM_OBJECT));
    Span received_head = {self->in, size - response->body_bytes};
    piece->body = (Span){self->in + received_head.size, response->body_bytes};
    PyObject *plan = GET(route, plan, exchange->facts.route);
    int done = take_response_steps(self, exchange, &head, AS(Plan, plan)->response);
    if (done > 0 && !exchange->has_learned)
        done = look_for_session(self, exchange, (Span){self->in, size}, AS(Plan, plan)->learning);
    if (done > 0)
        done = complete_head(self, exchange, received_head, &head, &piece->body);
    if (done > 0 && self->now_s >= meter_of(exchange->session)->sample_at)
        done = take_sample(self, exchange, lines_of(&head));
    Py_XDECREF(head.coding);
    if (done <= 0)
        return done < 0 || exchange->claim != NULL ? 0 : count(&exchange->facts, COUNT_RESPONSE);
    if (exchange->facts.is_http10)
        replace_chunked_line(&head, TEXT(""));
    end_head(&head.text, exchange->is_last);
    if (head.text.has_overflowed)
        return count(&exchange->facts, COUNT_RESPONSE);
    piece->head = written(&head.text);
    piece->rest = response->rest;
    piece->before = (Rest){.is_chunked = response->rest.is_chunked,
                           .is_until_close = response->rest.is_until_close};
    response->body_bytes = 0; /* `note_piece` counts them. */
    return 1;
}
