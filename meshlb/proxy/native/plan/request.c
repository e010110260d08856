/* Carries out the steps of a route's plan for a request; `plans/steps.py` documents the steps.
 *
 * Unless they say otherwise, functions return 1 to continue, 0 to leave the request to Python, or
 * -1 with an exception set. They often leave through `count_request`, which counts the reason, and
 * returns 0.
 *
 * A `callback` is a `PlanCallback`, a Python function whose result may be cached. A `session` is a
 * `KnownSession`, the decision on a request's backend. A pin is the stick-table entry of a session.
 * A plan is a route compiled into steps, and `facts` are the request's properties that they read.
 */
#include "request.h"

#include "../backend/requests.h"
#include "../http1_syntax.h"
#include "../clients/http_client.h"
#include "../python_objects.h"
#include "answers.h"
#include "decisions.h"
#include "facts.h"
#include "heads.h"
#include "rate_limits.h"
#include "session_keys.h"
#include "steps.h"
#include "text_syntax.h"
#include "traces.h"

/* The state of a request while the steps of its plan are carried out. */
typedef struct {
    const Client *client;
    OutgoingRequest *outgoing;
    Facts *facts;
    EditedHead head; /* The head for the backend, as the steps have changed it so far. */
    PyObject *limit, *limit_key; /* The rate limit that has counted the request, and the key. */
    /* The route for each pool of a weighted split; NULL without a split. */
    PyObject *routes_by_pool;
    /* The session's cache key if the request has a backend-issued id; or NULL. */
    PyObject *issued_id_key;
    int responds_locally; /* This node responds itself, so no further step is carried out. */
} PlanRun;

/* Identifies the user of a route with a login. Python handles a request without a valid user. */
static int
identify_user(FastPath *self, Facts *facts, PyObject *callback)
{
    PyObject *user = get_decision(self, facts, callback);
    if (user == NULL)
        return -1;
    Py_XSETREF(facts->user, user);
    return user == Py_None ? count_request(facts, COUNT_LOGIN) : 1;
}

/* Leaves the request to Python, and counts `reason`, unless the result of `callback` is True. */
static int
leave_unless(FastPath *self, Facts *facts, PyObject *callback, Count reason)
{
    PyObject *decision = get_decision(self, facts, callback);
    int result = decision == NULL ? -1 : decision == Py_True ? 1 : count_request(facts, reason);
    Py_XDECREF(decision);
    return result;
}

/* Leaves the request to Python unless the route certainly has no static file for it. */
static int
look_for_file(const Facts *facts)
{
    Span method = method_of(facts->head), target = target_of(facts->head);
    PyObject *lacks = call_method(facts->route, "lacks_file", "y#y#", method.at,
                                  (Py_ssize_t)method.size, target.at, (Py_ssize_t)target.size);
    int result = lacks == NULL ? -1 : lacks == Py_True ? 1 : count_request(facts, COUNT_FILE);
    Py_XDECREF(lacks);
    return result;
}

/* Returns whether the request line of `head` contains one of `texts`. */
static int
request_line_contains(Span head, PyObject *texts)
{
    Span line = request_line(head);
    for (Py_ssize_t i = 0; i < PyTuple_GET_SIZE(texts); i++)
        if (contains(line, span_at(texts, i)))
            return 1;
    return 0;
}

/* Responds to the request in place of a backend, which ends its plan. */
static int
respond_locally(FastPath *self, PlanRun *run, PyObject *callback, Count reason)
{
    run->responds_locally = 1;
    return prepare_local_response(self, run->client, run->facts, run->outgoing, callback, reason);
}

/* Counts the request against a rate limit, or refuses it. `callback` yields the client's key.
 * `params` has the `Limit`, and the callback that yields the response for a refusal.
 */
static int
limit_rate(FastPath *self, PlanRun *run, PyObject *callback, PyObject *params)
{
    PyObject *key = get_decision(self, run->facts, callback), *limit = PyTuple_GET_ITEM(params, 0);
    int is_over_limit = 0,
        result = key == NULL ? -1 : try_admit(limit, key, self->now, &is_over_limit);
    /* Python decides on a client that is new, or that has to be reported to other processes. */
    if (result == 0 && !is_over_limit)
        result = call_limit_method(limit, ADMIT_OBJECT, key, self->now);
    if (result <= 0) {
        Py_XDECREF(key);
        return result < 0 ? -1
                          : respond_locally(self, run, PyTuple_GET_ITEM(params, 1), COUNT_LIMIT);
    }

    /* `route_and_run_plan` needs these to undo the count if Python takes the request. */
    run->limit = limit;
    run->limit_key = key;
    return 1;
}

/* Returns whether a query parameter begins with one of `prefixes`, such as `sid=`. */
static int
has_id_parameter(Span target, PyObject *prefixes)
{
    for (Span query = after_first(target, '?'), pair; next_part(&query, '&', &pair);)
        for (Py_ssize_t i = 0; i < PyTuple_GET_SIZE(prefixes); i++)
            if (begins_with(pair, span_at(prefixes, i)))
                return 1;
    return 0;
}

/* Looks for a session id that a backend has issued, and which may take precedence over the
 * request's cookies. If there is one, this makes the session's cache key from `template`.
 * `id_locations` is an `IssuedIdLocations`, with the fields and query parameters that may have an
 * id.
 */
static int
find_issued_id(FastPath *self, PlanRun *run, PyObject *template, PyObject *id_locations)
{
    Facts *facts = run->facts;
    int has_value, is_in_field = has_field(field_lines(facts->head),
                                           PyTuple_GET_ITEM(id_locations, ID_FIELDS), 0);
    if (!is_in_field &&
        !has_id_parameter(target_of(facts->head), PyTuple_GET_ITEM(id_locations, ID_PARAMETERS)))
        return 1;

    if ((run->issued_id_key = make_cache_key(self, facts, template, &has_value)) == NULL)
        return -1;
    if (is_in_field || PyDict_GetItem(decisions_of(facts)->sessions, run->issued_id_key) != NULL)
        return 1;

    /* Most parameters with a name such as `id` are not session ids, so Python checks a new one. */
    Span line = request_line(facts->head);
    PyObject *is_issued_id = PyObject_CallFunction(PyTuple_GET_ITEM(id_locations, ID_IS_IN_LINE),
                                                   "y#", line.at, (Py_ssize_t)line.size);
    if (is_issued_id != Py_True)
        Py_CLEAR(run->issued_id_key);
    return discard_result(is_issued_id) < 0 ? -1 : 1;
}

/* Assembles the bytes for the backend in `outgoing->unsent`: the head, which Python writes if a
 * step has asked for that, and as much of the body as has arrived.
 */
static int
assemble_request(FastPath *self, PlanRun *run)
{
    Facts *facts = run->facts;
    EditedHead *head = &run->head;
    if (head->needs_python) {
        /* Python's placeholders need the request id. `text` is then reused for Python's head. */
        Span text;
        int result = read_request_id(&self->scratch, facts, &text);
        if (result > 0)
            result = keep_python_result(
                &self->scratch,
                PyObject_CallFunction(request_head_OBJECT, REQUEST_FORMAT VARIABLES_FORMAT,
                                      REQUEST_ARGS(facts), VARIABLES_ARGS(facts)),
                &text);
        if (result <= 0 || !replace_whole_head(head, text))
            return Py_MIN(result, 0);
    }
    else if (run->outgoing->request.opens_websocket)
        APPEND(&head->text, WEBSOCKET_LINES);

    if (facts->trace.traceparent_bytes)
        write_traceparent(head, &facts->trace);
    APPEND(&head->text, "\r\n");
    append(&head->text, run->outgoing->request.body);
    run->outgoing->unsent = written(&head->text);
    return !head->text.has_overflowed;
}

/* If the route splits its traffic between pools, switches to the route for the pool of `session`,
 * whose plan has the steps for the response. Returns 0, or -1 with an exception set.
 */
static int
use_route_of_pool(PlanRun *run, PyObject *session)
{
    if (run->routes_by_pool == NULL)
        return 0;
    PyObject *route = PyObject_GetItem(run->routes_by_pool, PyTuple_GET_ITEM(session, CONNECTOR));
    int result = route == NULL || use_route(run->facts, route) == NULL ? -1 : 0;
    Py_XDECREF(route);
    return result;
}

/* Has Python store the pin of a session that begins with a WebSocket. The pin of a new cookie is
 * usually stored when the cookie comes back, which may not happen here.
 */
static int
record_pin(FastPath *self, const Facts *facts, PyObject *session)
{
    int failed = sync_reactor(self) < 0 || discard_result(PyObject_CallFunctionObjArgs(
                                               record_pin_OBJECT, facts->route, session, NULL)) < 0;
    return failed ? -1 : 1;
}

/* Claims the pin that `session` proposes, that is, asks the cluster to agree on it, and holds the
 * request until the cluster has answered.
 */
static int
claim_and_hold(FastPath *self, PlanRun *run, PyObject *session)
{
    const Facts *facts = run->facts;
    Exchange *exchange = hold_request(self, run->client, session, run->outgoing);
    if (exchange == NULL)
        return count_request(facts, COUNT_NEW_PIN);
    exchange->claim_started_at = self->now_s;
    exchange->claim = PyObject_CallFunction(
        claim_for_request_OBJECT, CLAIM_FORMAT "y#O", CLAIM_ARGS(exchange, claim_callback_of(self)),
        facts->lb_cookies.at, (Py_ssize_t)facts->lb_cookies.size, boolean(is_secure(facts)));
    if (exchange->claim != NULL)
        return 1;
    release_exchange(self, exchange);
    return -1;
}

/* Chooses the request's backend, and sends the request there. `template` makes the cache key of its
 * session. A request without a session key gets the next of the balancer's prepared `picks`.
 */
static int
choose_and_send(FastPath *self, PlanRun *run, PyObject *template, PyObject *picks)
{
    Facts *facts = run->facts;
    int has_key = 1, has_id = run->issued_id_key != NULL;
    int opens_websocket = run->outgoing->request.opens_websocket;
    PyObject *key =
        has_id ? Py_NewRef(run->issued_id_key) : make_cache_key(self, facts, template, &has_key);
    if (key == NULL)
        return -1;
    PyObject *session = has_key ? find_session(self, facts, key, has_id, opens_websocket)
                                : peek_next_pick(self, facts, picks);
    Py_DECREF(key);
    if (session == Py_False) {
        /* It has no session after all: its cookies are for other pools, or its ids are unknown. */
        has_key = 0;
        Py_SETREF(session, peek_next_pick(self, facts, picks));
    }
    if (session == NULL)
        return -1;

    int result = 0;
    /* The item COUNTED of a session is a counter, which also says how the backend was chosen. */
    if (session == Py_None) /* No backend can be chosen without Python. */
        count_request(facts, has_id ? COUNT_ISSUED_ID : COUNT_NEW_PIN);
    else if (integer_at(session, COUNTED) == COUNT_PINS_CLAIMED) /* The session key is new. */
        result = claim_and_hold(self, run, session);
    else if ((!has_key && drop_last(AS(PreparedPicks, picks)->prepared) < 0) ||
             use_route_of_pool(run, session) < 0)
        result = -1;
    else if ((result = send_to_backend(self, run->client, session, run->outgoing)) >= 0)
        count_request(facts, result ? (Count)integer_at(session, COUNTED) : COUNT_BACKEND);

    if (result > 0)
        count_session(session);
    /* Return an unused pick to the balancer, or its backend would lose its turn. */
    if (!result && !has_key && session != Py_None)
        result = discard_result(call_method(picks, "put_back", "(O)", session));
    else if (result > 0 && opens_websocket && integer_at(session, COUNTED) == COUNT_PINS_NEW)
        result = record_pin(self, facts, session);
    Py_DECREF(session);
    return result;
}

/* Makes sure that the time-outs of the client's `connection` are checked by the time `deadline`. */
static int
check_by(FastPath *self, PyObject *connection, double deadline)
{
    HttpClient *client = native_client_of(&connection);
    if (client != NULL)
        return check_http_client_by(client, deadline) < 0 ? -1 : 1;
    /* `tick` is the timer-wheel slot of the next check, or 0 if none is planned.
     * `ReactorStream.check_by` has the same test; making it here saves the call.
     */
    long tick = INTEGER(stream, _check_tick, connection);
    if (tick && (double)(tick - 1) * TICK_S <= deadline)
        return 1;
    PyObject *deadline_object = PyFloat_FromDouble(deadline);
    int result =
        deadline_object == NULL || call_python(self, connection, "check_by", deadline_object) < 0
            ? -1
            : 1;
    Py_XDECREF(deadline_object);
    return result;
}

/* Carries out one step. The meaning of its arguments, `first` and `second`, depends on the step. */
static int
run_request_step(FastPath *self, PlanRun *run, PyObject *step)
{
    const Request *request = &run->outgoing->request;
    Facts *facts = run->facts;
    PyObject *first = PyTuple_GET_ITEM(step, STEP_FIRST);
    PyObject *second = PyTuple_GET_ITEM(step, STEP_SECOND);
    int result;
    switch ((Do)integer_at(step, STEP_DO)) {
    case DO_LEAVE:
        return count_request(facts, integer_of(first));
    case DO_TRACE:
        return begin_trace(&self->scratch, facts, first);
    case DO_ANSWER: /* `second` is the only method that gets this response, or None for all. */
        if (second != Py_None && !equals(method_of(facts->head), span_of(second)))
            return 1;
        return respond_locally(self, run, first, COUNT_OWN_ANSWER);
    case DO_LIMIT_BODY:
        facts->body_bytes_max = Py_MIN(facts->body_bytes_max, PyLong_AsSize_t(first));
        result = request->body.size + request->body_state.left_bytes <= facts->body_bytes_max;
        return result ? 1 : count_request(facts, COUNT_LIMIT);
    case DO_LEAVE_UNLESS_WHOLE: /* All of the body must have come with the head, without chunks. */
        return request->body_state.is_complete && !request->body_state.is_chunked
                   ? 1
                   : count_request(facts, COUNT_BUFFER);
    case DO_LOG_IN:
        return identify_user(self, facts, first);
    case DO_LEAVE_UNLESS:
        return leave_unless(self, facts, first, integer_of(second));
    case DO_LOOK_FOR_FILE:
        return look_for_file(facts);
    case DO_LEAVE_IF_LINE_HAS:
        /* A WebSocket handshake stays in C: Python sees every response to it except a 101 anyway.
         */
        result = request->opens_websocket || !request_line_contains(facts->head, first);
        return result ? 1 : count_request(facts, integer_of(second));
    case DO_LEAVE_IF_FIELD:
        result = !has_field(lines_of(&run->head), first, 1);
        return result ? 1 : count_request(facts, integer_of(second));
    case DO_ASK_IF_COOKIES_REPEAT: /* To ASK is to have Python write the head, and continue in C. */
        run->head.needs_python |= may_repeat_cookie(facts->head);
        return 1;
    case DO_LIMIT_RATE:
        return limit_rate(self, run, first, second);
    case DO_READ_SOAP: /* `first` names the Header elements; `second` allows waiting for them. */
        return read_soap_header(self, facts, run->outgoing, first, second == Py_True);
    case DO_LOOK_FOR_ID:
        return find_issued_id(self, run, first, second);
    case DO_EXPECT_ID:
        /* A WebSocket keeps its codings, and Python sees every response to it except a 101. */
        if (!request->opens_websocket)
            expect_id(facts, &run->head, first, second);
        return 1;
    case DO_CHECK_WITHIN: /* The route has a short time-out, or its sessions a short lifetime. */
        return check_by(self, run->client->connection, self->now_s + PyFloat_AsDouble(first));
    case DO_SPLIT:
        run->routes_by_pool = first;
        return 1;
    case DO_SEND:
        result = assemble_request(self, run);
        return result <= 0 ? result : choose_and_send(self, run, first, second);
    default:
        return run_head_step(&self->scratch, facts, &run->head, step) < 0 ? -1 : 1;
    }
}

/* Appends the forwarding fields, such as X-Forwarded-For, to `head`. If the listener has trusted
 * proxies, Python identifies the client and supplies those fields.
 */
static int
add_forwarding_fields(FastPath *self, Facts *facts, EditedHead *head, Span authority)
{
    if (!decisions_of(facts)->has_trusted_proxies) {
        write_forwarding_fields(&head->text, span_of(facts->peer), is_secure(facts), authority);
        return !head->text.has_overflowed;
    }
    if ((facts->client = get_decision(self, facts, IDENTIFY_CLIENT_OBJECT)) == NULL)
        return -1;
    append(&head->text, span_at(facts->client, CLIENT_LINES));
    return !head->text.has_overflowed;
}

/* Finds the request's route, and carries out the steps of its plan. */
static int
route_and_run_plan(FastPath *self, PlanRun *run)
{
    Span authority = run->outgoing->request.host;
    int result = add_forwarding_fields(self, run->facts, &run->head, authority);
    if (result <= 0)
        return result;
    PyObject *plan = find_plan(self, run->facts, authority);
    if (plan == NULL)
        return -1;

    /* Keep a reference to the steps, because a split changes the request's route on the way. */
    PyObject *steps = Py_NewRef(AS(Plan, plan)->request);
    /* The caller may only want to know whether the route needs the body. That can be so only if its
     * first step reads SOAP. */
    if (run->outgoing->must_await_body)
        result = integer_at(PyTuple_GET_ITEM(steps, 0), STEP_DO) == DO_READ_SOAP;
    for (Py_ssize_t i = 0; result > 0 && !run->responds_locally && i < PyTuple_GET_SIZE(steps); i++)
        result = run_request_step(self, run, PyTuple_GET_ITEM(steps, i));

    if (result > 0 && !run->responds_locally && run->outgoing->request.drops_upgrade) {
        /* The request has asked for h2c, and its Upgrade field is dropped; log that. The cached
         * result keeps these calls of Python rare.
         */
        result =
            discard_result(get_decision(self, run->facts, LOG_DROPPED_UPGRADE_OBJECT)) < 0 ? -1 : 1;
    }
    else if (result == 0 && run->limit != NULL) {
        /* Python will check the rate limit again, so undo this count. */
        result = Py_MIN(call_limit_method(run->limit, TAKE_BACK_OBJECT, run->limit_key, NULL), 0);
    }
    Py_DECREF(steps);
    return result;
}

/* Writes the request's Cookie fields without the load-balancer cookies, whose names may depend on
 * the request's host. Returns 1, or 0 to leave the request to Python.
 */
static int
write_cookies_of_host(PyObject *decisions, Request *request, Writer *out)
{
    PyObject *names = AS(Decisions, decisions)->cookie_names;
    if (!request->cookie_count)
        return write_cookies(request, NO_SPAN, out);
    if (PyBytes_Check(names)) /* All hosts have the same names. */
        return write_cookies(request, span_of(names), out);

    /* Otherwise `names` maps each host to its cookie names. */
    PyObject *host = PyBytes_FromStringAndSize(request->host.at, request->host.size);
    names = host == NULL ? NULL : PyObject_GetItem(names, host);
    Py_XDECREF(host);
    if (names == NULL) {
        PyErr_Clear(); /* Python takes the request, and runs into the same error. */
        return 0;
    }
    int result = write_cookies(request, span_of(names), out);
    Py_DECREF(names);
    return result;
}

/* Returns whether a field name in the valid `head` has other punctuation than hyphens. */
static int
has_name_with_punctuation(Span head)
{
    Span lines = after_first(head, '\n');
    for (Field field; next_field(&lines, &field);)
        for (size_t i = 0; i < field.name.size; i++)
            if (is_in_class(field.name.at[i], TOKEN_PUNCTUATION) && field.name.at[i] != '-')
                return 1;
    return 0;
}

int
parse_outgoing_request(FastPath *self, const Client *client, Span message,
                       OutgoingRequest *outgoing)
{
    PyObject *decisions = cache_of(client->context)->decisions;
    Request *request = &outgoing->request;
    request->lb_cookies_buffer = self->lb_cookies_buffer;
    outgoing->may_await_body = outgoing->must_await_body = outgoing->awaits_body = 0;
    Writer out = writer_of(self->out);
    if (!read_request(message.at, message.size, &out, request) ||
        !write_cookies_of_host(decisions, request, &out))
        return 0;
    outgoing->head = (Span){message.at, message.size - request->body.size};
    outgoing->unsent = written(&out);
    if (AS(Decisions, decisions)->keeps_only_plain_names &&
        has_name_with_punctuation(outgoing->head))
        return 0;
    return outgoing->head.size <= (size_t)AS(Decisions, decisions)->head_bytes_max;
}

int
forward_request(FastPath *self, const Client *client, OutgoingRequest *outgoing)
{
    /* Until routing has run, the 404 route stands in for the request's route. */
    Facts facts = {
        .head = outgoing->head,
        .context = Py_NewRef(client->context),
        .route = Py_NewRef(AS(Decisions, cache_of(client->context)->decisions)->not_found_route),
        .peer = Py_NewRef(client->address),
        .body_bytes_max = SIZE_MAX,
        .is_peer_secure = client->is_secure,
        .is_http2 = speaks_http2(client->connection),
        .is_http10 = outgoing->request.is_http10,
        .lb_cookies = outgoing->request.lb_cookies};
    EditedHead head = {.text = writer_of(self->out),
                       .reserved_bytes = sizeof(WEBSOCKET_LINES "\r\n") + TRACEPARENT_LINE_BYTES +
                                         outgoing->request.body.size,
                       .is_request = 1};
    /* `parse_outgoing_request` has already written the start of the head to `self->out`. */
    advance(&head.text, outgoing->unsent.size);

    PlanRun run = {.client = client, .outgoing = outgoing, .facts = &facts, .head = head};
    outgoing->facts = &facts;
    int result = route_and_run_plan(self, &run);
    outgoing->facts = NULL;
    Py_XDECREF(run.limit_key);
    Py_XDECREF(run.issued_id_key);
    clear_facts(&facts);
    return result;
}
