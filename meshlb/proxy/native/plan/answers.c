#include "answers.h"

#include "../http1_syntax.h"
#include "../http2/session.h"
#include "../python_objects.h"
#include "../span.h"
#include "decisions.h"

#include <time.h>

/* Lets Python make the span of a sampled exchange, and its line; -1 with an exception. */
static int
end_sampled(FastPath *self, Facts *facts, const Ending *ending)
{
    if (sync_reactor(self) < 0)
        return -1;
    return succeeded(PyObject_CallFunction(
        end_sampled_OBJECT, ASKING VARIABLES "y#OOinddddd", ASKING_OF(facts), VARIABLES_OF(facts),
        facts->trace.own, (Py_ssize_t)facts->trace.own_bytes, boolean(facts->is_http2),
        or_none(ending->session), ending->status, (Py_ssize_t)ending->sent_bytes, ending->pin_s,
        ending->queue_s, ending->connect_s, ending->first_byte_s, ending->total_s));
}

/* Writes the line for an exchange whose response began `ago_s` ago; -1 with an exception. */
static int
log_ending(FastPath *self, Facts *facts, Ending ending, double ago_s)
{
    if (facts->trace.is_sampled)
        return end_sampled(self, facts, &ending);
    PyObject *template = AS(Plan, GET(route, plan, facts->route))->log;
    PyObject *log = recorder_of(facts->context)->access_log;
    if (template == Py_None || log == Py_None ||
        (ending.status < recorder_of(facts->context)->logs_from_status &&
         ending.total_s <= recorder_of(facts->context)->logs_beyond_s))
        return 0;
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    ending.answered_unix_s = now.tv_sec + now.tv_nsec / 1e9 - ago_s;
    Filled filled;
    int done = fill(&self->scratch, facts, &ending, template, &filled);
    if (done == 0)
        PyErr_SetString(PyExc_RuntimeError,
                        "no request id or no room for a line of the access log");
    PyObject *line = done <= 0 ? NULL : PyBytes_FromStringAndSize(filled.text.at, filled.text.size);
    done = line == NULL ? -1 : succeeded(PyObject_CallMethodOneArg(log, NOTE_OBJECT, line));
    Py_XDECREF(line);
    return done;
}

inline int
log_exchange(FastPath *self, Exchange *exchange)
{
    Ending ending = {.session = exchange->session,
                     .status = exchange->response.status,
                     .sent_bytes = exchange->response.body_bytes,
                     .pin_s = exchange->pin_s,
                     .queue_s = exchange->queue_s,
                     .connect_s = exchange->connect_s,
                     .first_byte_s = exchange->answered_at - exchange->asked_at,
                     .total_s = self->now_s - exchange->asked_at};
    return log_ending(self, &exchange->facts, ending, self->now_s - exchange->answered_at);
}

/* Returns whether `client` can take a whole response of this size at once. */
static int
takes_answer(const Client *client, const Facts *facts, size_t size, size_t body_bytes)
{
    if (!facts->is_http2)
        return 1;
    Http2Session *session = session_of(client->connection);
    long window = Py_MIN(session->_send_window, session->_first_send_window);
    return size - body_bytes <= (size_t)FRAME_BYTES_MAX / 2 && (long)body_bytes <= window;
}

/* Returns the response `text` with the end of its head, in `room`; absent if it does not fit. */
static Span
write_answer(Buffer room, Span text, size_t body_bytes, int is_last)
{
    size_t head_bytes = text.size - body_bytes;
    Writer out = writer_of(room);
    append(&out, (Span){text.at, head_bytes - 2});
    end_head(&out, is_last);
    append(&out, without_first(text, head_bytes));
    return written(&out);
}

int
answer(FastPath *self, const Client *client, Facts *facts, Outgoing *outgoing, PyObject *question,
       Count reason)
{
    const Request *request = &outgoing->request;
    if (!request->rest.is_over || request->body.size || request->opens_websocket)
        return count(facts, reason);
    PyObject *repeated = decide(self, facts, question);
    if (repeated == NULL || repeated == Py_None)
        return succeeded(repeated) < 0 ? -1 : count(facts, reason);
    Ending ending = {.status = (int)integer_at(repeated, REPEATED_STATUS),
                     .sent_bytes = integer_at(repeated, REPEATED_BODY_BYTES)};
    Filled said;
    int done = fill(&self->scratch, facts, NULL, PyTuple_GET_ITEM(repeated, REPEATED_TEXT), &said);
    Span response = NO_SPAN;
    if (done > 0 && takes_answer(client, facts, said.text.size, ending.sent_bytes))
        response = write_answer(self->out, said.text, ending.sent_bytes, request->is_last);
    if (response.at != NULL) {
        outgoing->exchange = NULL;
        outgoing->unsent = response;
        outgoing->answer_body_bytes = ending.sent_bytes;
        numbers_of(PyTuple_GET_ITEM(repeated, REPEATED_TIMES))[0]++;
        done = log_ending(self, facts, ending, 0) < 0 ? -1 : 1;
    }
    else if (done >= 0)
        done = count(facts, reason);
    Py_DECREF(repeated);
    return done;
}
