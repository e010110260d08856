#include "timeouts.h"

#include "plan/steps.h"
#include "python_objects.h"

static const Plan *
plan_of_flight(const Flight *flight)
{
    return AS(Plan, GET(route, plan, flight->facts.route));
}

static double
latest_progress(const Flight *flight)
{
    return Py_MAX(flight->progress_at, NUMBER(stream, progress_at, flight->upstream));
}

/* Returns when Python has to continue with `flight`, unless it makes progress. */
static double
flight_due_at(const Flight *flight)
{
    if (clients_of(flight->context)->draining || clients_of(flight->context)->parking)
        return -Py_HUGE_VAL;
    const Plan *plan = plan_of_flight(flight);
    if (!is_sent(flight)) /* Claims, queues and new connections have timers of their own. */
        return flight->asked_at + Py_MIN(SILENT_S, plan->limit_s);
    double quiet_s =
        flight->is_answering || !flight->rest.is_over ? plan->idle_s : plan->response_s;
    if (is_stalled(flight) && !flight->is_answering) /* Python asks the kernel about progress. */
        quiet_s = Py_MIN(quiet_s, SILENT_S);
    return Py_MIN(latest_progress(flight) + quiet_s, flight->asked_at + plan->limit_s);
}

/* Lets Python renew the session of `flight`, unless that can wait until `next_at`; -1 with an
 * exception. */
static int
renew_flight(Flight *flight, double now, double next_at)
{
    PyObject *session = flight->session;
    if (next_at < flight->renew_at || next_at < PyFloat_AS_DOUBLE(PyTuple_GET_ITEM(session, UNTIL)))
        return 0;
    PyObject *at = PyObject_CallFunction(renew_in_flight_OBJECT, "OOOd", flight->context,
                                         flight->facts.route, session, now);
    if (at != NULL)
        flight->renew_at = PyFloat_AsDouble(at);
    return succeeded(at);
}

/* Tells Python, once, that the backend keeps the client waiting; -1 with an exception. */
static int
report_silence(Flight *flight, double now)
{
    const Response *response = &flight->response;
    int sends_events = flight->is_answering && response->is_events && !has_length(response->rest);
    if (flight->is_overdue || sends_events || is_stalled(flight) || !flight->rest.is_over ||
        now - latest_progress(flight) < SILENT_S)
        return 0;
    flight->is_overdue = 1;
    return succeeded(PyObject_CallFunction(
        count_silence_OBJECT, "OOOy#O", flight->context, flight->facts.route, flight->session,
        flight->head, (Py_ssize_t)flight->head_bytes, boolean(flight->is_answering)));
}

int
check_flights(FastPath *self, int fd, double now, double *next_at)
{
    for (Flight *flight = flight_at(self, fd); flight != NULL;) {
        double due_at = flight_due_at(flight), again_at = now + plan_of_flight(flight)->recheck_s;
        if (now >= due_at) {
            if (resume_python(self, flight) < 0)
                return -1;
            flight = flight_at(self, fd); /* Python may have taken others too. */
            continue;
        }
        if (is_sent(flight) &&
            (renew_flight(flight, now, again_at) < 0 || report_silence(flight, now) < 0))
            return -1;
        *next_at = Py_MIN(*next_at, Py_MIN(due_at, again_at));
        flight = flight->next;
    }
    return 0;
}

PyObject *
FastPath_check(FastPath *self, PyObject *args)
{
    int fd;
    double now, next_at = Py_HUGE_VAL;
    if (!PyArg_ParseTuple(args, "id", &fd, &now) || check_flights(self, fd, now, &next_at) < 0)
        return NULL;
    return PyFloat_FromDouble(next_at);
}
