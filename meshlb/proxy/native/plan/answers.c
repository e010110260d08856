/* Prepares this node's own responses, such as a redirect or a 429, and writes the access log. */
#include "answers.h"

#include "../http1_syntax.h"
#include "../http2/session.h"
#include "../python_objects.h"
#include "../span.h"
#include "decisions.h"

#include <time.h>

/* Has Python record the tracing span and the access-log line of an exchange that is sampled for
 * tracing. Returns 0, or -1 with an exception set.
 */
static int
end_sampled(FastPath *self, Facts *facts, const ExchangeSummary *summary)
{
    if (sync_reactor(self) < 0)
        return -1;
    return discard_result(PyObject_CallFunction(
        record_traced_exchange_OBJECT, REQUEST_FORMAT VARIABLES_FORMAT "y#OOinddddd",
        REQUEST_ARGS(facts), VARIABLES_ARGS(facts), facts->trace.traceparent,
        (Py_ssize_t)facts->trace.traceparent_bytes, boolean(facts->is_http2),
        or_none(summary->session), summary->status, (Py_ssize_t)summary->sent_bytes, summary->pin_s,
        summary->queue_s, summary->connect_s, summary->first_byte_s, summary->total_s));
}

/* Writes the access-log line of an exchange whose response began `ago_s` seconds ago. Returns 0, or
 * -1 with an exception set.
 */
static int
log_summary(FastPath *self, Facts *facts, ExchangeSummary summary, double ago_s)
{
    if (facts->trace.is_sampled)
        return end_sampled(self, facts, &summary);

    /* The format of the line, whose placeholders are filled from `facts` and `summary`. */
    PyObject *template = AS(Plan, GET(route, plan, facts->route))->log;
    PyObject *log = recorder_of(facts->context)->access_log;
    /* The log may be off, or limited to requests that have a high status or were slow. */
    if (template == Py_None || log == Py_None ||
        (summary.status < recorder_of(facts->context)->logs_from_status &&
         summary.total_s <= recorder_of(facts->context)->logs_slower_than_s))
        return 0;

    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    summary.response_unix_s = now.tv_sec + now.tv_nsec / 1e9 - ago_s;
    FilledTemplate filled;
    int result = fill_template(&self->scratch, facts, &summary, template, &filled);
    /* It is too late to leave this exchange to Python, so that is an error here. */
    if (result == 0)
        PyErr_SetString(PyExc_RuntimeError,
                        "no request id or no room for a line of the access log");
    PyObject *line =
        result <= 0 ? NULL : PyBytes_FromStringAndSize(filled.text.at, filled.text.size);
    result = line == NULL ? -1 : discard_result(PyObject_CallMethodOneArg(log, NOTE_OBJECT, line));
    Py_XDECREF(line);
    return result;
}

inline int
log_exchange(FastPath *self, Exchange *exchange)
{
    ExchangeSummary summary = {.session = exchange->session,
                               .status = exchange->response.status,
                               .sent_bytes = exchange->response.body_bytes,
                               .pin_s = exchange->pin_s,
                               .queue_s = exchange->queue_s,
                               .connect_s = exchange->connect_s,
                               .first_byte_s = exchange->response_at - exchange->request_at,
                               .total_s = self->now_s - exchange->request_at};
    return log_summary(self, &exchange->facts, summary, self->now_s - exchange->response_at);
}

/* Returns whether a response of `size` bytes, including its body, can be sent at once. With HTTP/2,
 * its head has to fit well into one frame, and its body into the flow-control window.
 */
static int
can_send_at_once(const Client *client, const Facts *facts, size_t size, size_t body_bytes)
{
    if (!facts->is_http2)
        return 1;
    Http2Session *session = session_of(client->connection);
    long window = Py_MIN(session->_send_window, session->_initial_send_window);
    return size - body_bytes <= (size_t)FRAME_BYTES_MAX / 2 && (long)body_bytes <= window;
}

/* Copies the response `text` to `buffer`, and adds `Connection: close` if `closes_connection` is
 * set. Returns the copy, which is absent if it does not fit.
 */
static Span
write_local_response(Buffer buffer, Span text, size_t body_bytes, int closes_connection)
{
    size_t head_bytes = text.size - body_bytes;
    Writer out = writer_of(buffer);
    append(&out, (Span){text.at, head_bytes - 2}); /* `end_head` writes the final CRLF. */
    end_head(&out, closes_connection);
    append(&out, without_first(text, head_bytes));
    return written(&out);
}

int
prepare_local_response(FastPath *self, const Client *client, Facts *facts,
                       OutgoingRequest *outgoing, PyObject *callback, Count reason)
{
    const Request *request = &outgoing->request;
    /* Python responds to requests that have a body, and to WebSocket handshakes. */
    if (!request->body_state.is_complete || request->body.size || request->opens_websocket)
        return count_request(facts, reason);
    /* Python renders the response as a template, and caches it in a tuple with the REPEATED_ items.
     * None leaves the request to Python; `count_request` counts the `reason`, and returns 0. */
    PyObject *cached_response = get_decision(self, facts, callback);
    if (cached_response == NULL || cached_response == Py_None)
        return discard_result(cached_response) < 0 ? -1 : count_request(facts, reason);

    ExchangeSummary summary = {.status = (int)integer_at(cached_response, REPEATED_STATUS),
                               .sent_bytes = integer_at(cached_response, REPEATED_BODY_BYTES)};
    FilledTemplate filled;
    int result = fill_template(&self->scratch, facts, NULL,
                               PyTuple_GET_ITEM(cached_response, REPEATED_TEXT), &filled);
    Span response = NO_SPAN;
    if (result > 0 && can_send_at_once(client, facts, filled.text.size, summary.sent_bytes))
        response =
            write_local_response(self->out, filled.text, summary.sent_bytes, request->is_last);

    if (response.at != NULL) {
        outgoing->exchange = NULL;
        outgoing->unsent = response;
        outgoing->local_response_body_bytes = summary.sent_bytes;
        /* Count the response; Python adds this number to its metrics later. */
        counters_in(PyTuple_GET_ITEM(cached_response, REPEATED_TIMES))[0]++;
        result = log_summary(self, facts, summary, 0) < 0 ? -1 : 1;
    }
    else if (result >= 0)
        result = count_request(facts, reason);
    Py_DECREF(cached_response);
    return result;
}
