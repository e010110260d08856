#include "timeouts.h"

#include "plan/steps.h"
#include "python_objects.h"

static const Plan *
plan_of_exchange(const Exchange *exchange)
{
    return AS(Plan, GET(route, plan, exchange->facts.route));
}

static double
latest_progress(const Exchange *exchange)
{
    return Py_MAX(exchange->progress_at, NUMBER(stream, progress_at, exchange->upstream));
}

/* Returns when Python has to continue with `exchange`, unless it makes progress. */
static double
exchange_due_at(const Exchange *exchange)
{
    if (clients_of(exchange->context)->draining || clients_of(exchange->context)->parking)
        return -Py_HUGE_VAL;
    const Plan *plan = plan_of_exchange(exchange);
    if (!is_sent(exchange)) /* Claims, queues and new connections have timers of their own. */
        return exchange->asked_at + Py_MIN(SILENT_S, plan->limit_s);
    double quiet_s =
        exchange->is_answering || !exchange->rest.is_over ? plan->idle_s : plan->response_s;
    if (is_stalled(exchange) &&
        !exchange->is_answering) /* Python asks the kernel about progress. */
        quiet_s = Py_MIN(quiet_s, SILENT_S);
    return Py_MIN(latest_progress(exchange) + quiet_s, exchange->asked_at + plan->limit_s);
}

/* Lets Python renew the session of `exchange`, unless that can wait until `next_at`; -1 with an
 * exception. */
static int
renew_exchange(Exchange *exchange, double now, double next_at)
{
    PyObject *session = exchange->session;
    if (next_at < exchange->renew_at ||
        next_at < PyFloat_AS_DOUBLE(PyTuple_GET_ITEM(session, UNTIL)))
        return 0;
    PyObject *at = PyObject_CallFunction(renew_in_flight_OBJECT, "OOOd", exchange->context,
                                         exchange->facts.route, session, now);
    if (at != NULL)
        exchange->renew_at = PyFloat_AsDouble(at);
    return succeeded(at);
}

/* Tells Python, once, that the backend keeps the client waiting; -1 with an exception. */
static int
report_silence(Exchange *exchange, double now)
{
    const Response *response = &exchange->response;
    int sends_events = exchange->is_answering && response->is_events && !has_length(response->rest);
    if (exchange->is_overdue || sends_events || is_stalled(exchange) || !exchange->rest.is_over ||
        now - latest_progress(exchange) < SILENT_S)
        return 0;
    exchange->is_overdue = 1;
    return succeeded(PyObject_CallFunction(
        count_silence_OBJECT, "OOOy#O", exchange->context, exchange->facts.route, exchange->session,
        exchange->head, (Py_ssize_t)exchange->head_bytes, boolean(exchange->is_answering)));
}

/* Turns keepalive on at a new connection, as `keep_up` does; -1 with an exception. */
static int
prepare_upstream(Exchange *exchange)
{
    if (exchange->has_lasted || GET(upstream, reused, exchange->upstream) == Py_True)
        return 0;
    exchange->has_lasted = 1;
    return succeeded(call_method(exchange->upstream, "prepare", NULL));
}

int
check_exchanges(FastPath *self, int fd, double now, double *next_at)
{
    for (Exchange *exchange = exchange_at(self, fd); exchange != NULL;) {
        double due_at = exchange_due_at(exchange),
               again_at = now + plan_of_exchange(exchange)->recheck_s;
        if (now >= due_at) {
            if (resume_python(self, exchange) < 0)
                return -1;
            exchange = exchange_at(self, fd); /* Python may have taken others too. */
            continue;
        }
        if (is_sent(exchange) &&
            (renew_exchange(exchange, now, again_at) < 0 || report_silence(exchange, now) < 0 ||
             prepare_upstream(exchange) < 0))
            return -1;
        *next_at = Py_MIN(*next_at, Py_MIN(due_at, again_at));
        exchange = exchange->next;
    }
    return 0;
}

PyObject *
FastPath_check(FastPath *self, PyObject *args)
{
    int fd;
    double now, next_at = Py_HUGE_VAL;
    if (!PyArg_ParseTuple(args, "id", &fd, &now) || check_exchanges(self, fd, now, &next_at) < 0)
        return NULL;
    return PyFloat_FromDouble(next_at);
}
