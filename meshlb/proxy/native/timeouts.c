/* Checks the time-outs of the exchanges (requests with their responses) that C carries. When one is
 * due, Python takes the exchange over, and decides what that means.
 */

#include "timeouts.h"

#include "plan/steps.h"
#include "python_objects.h"

/* Returns the compiled form of the exchange's route, which has its time-outs. */
static const Plan *
plan_of_exchange(const Exchange *exchange)
{
    return AS(Plan, GET(route, plan, exchange->facts.route));
}

/* Returns when the client or the backend last moved bytes of this exchange. */
static double
latest_progress(const Exchange *exchange)
{
    return Py_MAX(exchange->progress_at, NUMBER(stream, progress_at, exchange->upstream));
}

/* Returns the time at which Python has to take `exchange` over, unless it makes progress first. */
static double
exchange_due_at(const Exchange *exchange)
{
    /* Hand it off at once if the listener drains, or parks connections for another process. */
    if (clients_of(exchange->context)->draining || clients_of(exchange->context)->parking)
        return -Py_HUGE_VAL;

    const Plan *plan = plan_of_exchange(exchange);
    /* The waits before a request is sent (for the cluster, in a queue, or for a new connection)
     * have timers of their own. After STILL_WAITING_AFTER_S, Python counts the request as overdue.
     */
    if (!is_request_sent(exchange))
        return exchange->request_at + Py_MIN(STILL_WAITING_AFTER_S, plan->handoff_after_s);

    /* The idle time-out applies while a body is being transferred, and the response time-out
     * between the request and the response. */
    double pause_s_max = exchange->response_started || !exchange->request_body_state.is_complete
                             ? plan->idle_timeout_s
                             : plan->response_timeout_s;
    /* For an upload that waits for a slow backend, Python asks the kernel whether that backend is
     * still taking bytes.
     */
    if (is_stalled(exchange) && !exchange->response_started)
        pause_s_max = Py_MIN(pause_s_max, STILL_WAITING_AFTER_S);
    return Py_MIN(latest_progress(exchange) + pause_s_max,
                  exchange->request_at + plan->handoff_after_s);
}

/* Has Python renew the session of `exchange` in the stick table, so that it does not expire during
 * a long response. Does nothing if that can wait until `next_check_at`. Returns 0, or -1 with an
 * exception set.
 */
static int
renew_session_if_due(Exchange *exchange, double now, double next_check_at)
{
    /* This is the routing decision, a tuple; its item UNTIL says when it expires. */
    PyObject *session = exchange->session;
    if (next_check_at < exchange->renew_at ||
        next_check_at < PyFloat_AS_DOUBLE(PyTuple_GET_ITEM(session, UNTIL)))
        return 0;
    PyObject *renew_by = PyObject_CallFunction(renew_in_flight_OBJECT, "OOOd", exchange->context,
                                               exchange->facts.route, session, now);
    if (renew_by != NULL)
        exchange->renew_at = PyFloat_AsDouble(renew_by);
    return discard_result(renew_by);
}

/* Has Python count, once, that the backend has kept the client waiting for STILL_WAITING_AFTER_S.
 * Returns 0, or -1 with an exception set.
 */
static int
report_silence(Exchange *exchange, double now)
{
    const Response *response = &exchange->response;
    int sends_events = exchange->response_started && response->is_event_stream &&
                       !has_length(response->body_state);
    /* Pauses are normal in an event stream. Stalled exchanges and unfinished uploads are not
     * counted either.
     */
    if (exchange->is_overdue || sends_events || is_stalled(exchange) ||
        !exchange->request_body_state.is_complete ||
        now - latest_progress(exchange) < STILL_WAITING_AFTER_S)
        return 0;
    exchange->is_overdue = 1;
    return discard_result(PyObject_CallFunction(
        count_silent_backend_OBJECT, "OOOy#O", exchange->context, exchange->facts.route,
        exchange->session, exchange->head, (Py_ssize_t)exchange->head_bytes,
        boolean(exchange->response_started)));
}

/* Turns on TCP keepalive (and TCP_NODELAY) at a new backend connection, as `do_periodic_work` does
 * in Python. Without keepalive, a firewall may forget a silent connection. Returns 0, or -1 with an
 * exception set.
 */
static int
enable_upstream_keepalive(Exchange *exchange)
{
    if (exchange->has_enabled_keepalive || GET(upstream, reused, exchange->upstream) == Py_True)
        return 0;
    exchange->has_enabled_keepalive = 1;
    return discard_result(call_method(exchange->upstream, "prepare", NULL));
}

int
check_exchanges(FastPath *self, int fd, double now, double *next_check_at)
{
    for (Exchange *exchange = exchange_at(self, fd); exchange != NULL;) {
        double due_at = exchange_due_at(exchange);
        double recheck_at = now + plan_of_exchange(exchange)->recheck_s;
        if (now >= due_at) {
            if (hand_off_to_python(self, exchange) < 0)
                return -1;
            /* Start again, because Python may have taken over other exchanges of the list too. */
            exchange = exchange_at(self, fd);
            continue;
        }
        if (is_request_sent(exchange) &&
            (renew_session_if_due(exchange, now, recheck_at) < 0 ||
             report_silence(exchange, now) < 0 || enable_upstream_keepalive(exchange) < 0))
            return -1;
        *next_check_at = Py_MIN(*next_check_at, Py_MIN(due_at, recheck_at));
        exchange = exchange->next;
    }
    return 0;
}

PyObject *
FastPath_check(FastPath *self, PyObject *args)
{
    int fd;
    double now, next_check_at = Py_HUGE_VAL;
    if (!PyArg_ParseTuple(args, "id", &fd, &now) ||
        check_exchanges(self, fd, now, &next_check_at) < 0)
        return NULL;
    return PyFloat_FromDouble(next_check_at);
}
