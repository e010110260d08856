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

/* A request on its way through the steps of its plan. */
typedef struct {
    const Client *client;
    Outgoing *outgoing;
    Facts *facts;
    Head head;
    PyObject *limit, *limit_key; /* Set once a rate limit has counted the request. */
    PyObject *versions;          /* See `Route.versions`; NULL: the route does not split. */
    PyObject *id_key;            /* The key of its session if it has an issued id; else NULL. */
    int is_answered;
} Passage;

static int
log_in(FastPath *self, Facts *facts, PyObject *question)
{
    PyObject *user = decide(self, facts, question);
    if (user == NULL)
        return -1;
    Py_XSETREF(facts->user, user);
    return user == Py_None ? count(facts, COUNT_LOGIN) : 1;
}

static int
leave_unless(FastPath *self, Facts *facts, PyObject *question, Count reason)
{
    PyObject *holds = decide(self, facts, question);
    int done = holds == NULL ? -1 : holds == Py_True ? 1 : count(facts, reason);
    Py_XDECREF(holds);
    return done;
}

static int
look_for_file(const Facts *facts)
{
    Span method = method_of(facts->head), target = target_of(facts->head);
    PyObject *lacks = call_method(facts->route, "lacks_file", "y#y#", method.at,
                                  (Py_ssize_t)method.size, target.at, (Py_ssize_t)target.size);
    int done = lacks == NULL ? -1 : lacks == Py_True ? 1 : count(facts, COUNT_FILE);
    Py_XDECREF(lacks);
    return done;
}

static int
line_has(Span head, PyObject *texts)
{
    Span line = request_line(head);
    for (Py_ssize_t i = 0; i < PyTuple_GET_SIZE(texts); i++)
        if (contains(line, span_at(texts, i)))
            return 1;
    return 0;
}

/* Answers the request in place of a backend, which ends its plan. */
static int
answer_request(FastPath *self, Passage *passage, PyObject *question, Count reason)
{
    passage->is_answered = 1;
    return answer(self, passage->client, passage->facts, passage->outgoing, question, reason);
}

/* `params` are the `Limit`, and the question for its refusal. */
static int
limit_rate(FastPath *self, Passage *passage, PyObject *question, PyObject *params)
{
    PyObject *key = decide(self, passage->facts, question), *limit = PyTuple_GET_ITEM(params, 0);
    int is_beyond = 0, done = key == NULL ? -1 : admit(limit, key, self->now, &is_beyond);
    if (done == 0 && !is_beyond)
        done = call_limit(limit, ADMIT_OBJECT, key, self->now);
    if (done <= 0) {
        Py_XDECREF(key);
        return done < 0 ? -1
                        : answer_request(self, passage, PyTuple_GET_ITEM(params, 1), COUNT_LIMIT);
    }
    passage->limit = limit;
    passage->limit_key = key;
    return 1;
}

static int
has_id_parameter(Span target, PyObject *starts)
{
    for (Span query = behind(target, '?'), pair; next_part(&query, '&', &pair);)
        for (Py_ssize_t i = 0; i < PyTuple_GET_SIZE(starts); i++)
            if (begins_with(pair, span_at(starts, i)))
                return 1;
    return 0;
}

/* Sets `id_key` if the request has a session id that may outrank its cookies. Python is asked about
 * a new parameter, because most that are called `id` are something else. */
static int
look_for_id(FastPath *self, Passage *passage, PyObject *template, PyObject *places)
{
    Facts *facts = passage->facts;
    int has_value,
        is_in_field = has_field(field_lines(facts->head), PyTuple_GET_ITEM(places, ID_FIELDS), 0);
    if (!is_in_field &&
        !has_id_parameter(target_of(facts->head), PyTuple_GET_ITEM(places, ID_PARAMETERS)))
        return 1;
    if ((passage->id_key = make_key(self, facts, template, &has_value)) == NULL)
        return -1;
    if (is_in_field || PyDict_GetItem(decisions_of(facts)->sessions, passage->id_key) != NULL)
        return 1;
    Span line = request_line(facts->head);
    PyObject *has = PyObject_CallFunction(PyTuple_GET_ITEM(places, ID_IS_IN_LINE), "y#", line.at,
                                          (Py_ssize_t)line.size);
    if (has != Py_True)
        Py_CLEAR(passage->id_key);
    return succeeded(has) < 0 ? -1 : 1;
}

/* Completes what the backend gets: the head, which Python may have to write, and the body. */
static int
complete_request(FastPath *self, Passage *passage)
{
    Facts *facts = passage->facts;
    Head *head = &passage->head;
    if (head->is_for_python) {
        Span id;
        int done = read_request_id(&self->scratch, facts, &id);
        if (done > 0)
            done = read_result(&self->scratch,
                               PyObject_CallFunction(request_head_OBJECT, ASKING VARIABLES,
                                                     ASKING_OF(facts), VARIABLES_OF(facts)),
                               &id);
        if (done <= 0 || !use_text(head, id))
            return Py_MIN(done, 0);
    }
    else if (passage->outgoing->request.opens_websocket)
        APPEND(&head->text, WEBSOCKET_LINES);
    if (facts->trace.own_bytes)
        write_parent(head, &facts->trace);
    APPEND(&head->text, "\r\n");
    append(&head->text, passage->outgoing->request.body);
    passage->outgoing->unsent = written(&head->text);
    return !head->text.has_overflowed;
}

/* Lets a request of a split continue on the route for the pool of `session`; -1 with an exception.
 */
static int
use_version(Passage *passage, PyObject *session)
{
    if (passage->versions == NULL)
        return 0;
    PyObject *route = PyObject_GetItem(passage->versions, PyTuple_GET_ITEM(session, CONNECTOR));
    int done = route == NULL || use_route(passage->facts, route) == NULL ? -1 : 0;
    Py_XDECREF(route);
    return done;
}

static int
record_pin(FastPath *self, const Facts *facts, PyObject *session)
{
    int failed =
        sync_reactor(self) < 0 ||
        succeeded(PyObject_CallFunctionObjArgs(record_pin_OBJECT, facts->route, session, NULL)) < 0;
    return failed ? -1 : 1;
}

/* Holds a request until the cluster has agreed on the pin that `session` proposes. */
static int
claim_and_hold(FastPath *self, Passage *passage, PyObject *session)
{
    const Facts *facts = passage->facts;
    Exchange *exchange = hold_request(self, passage->client, session, passage->outgoing);
    if (exchange == NULL)
        return count(facts, COUNT_NEW_PIN);
    exchange->claimed_at = self->now_s;
    exchange->claim = PyObject_CallFunction(
        claim_for_request_OBJECT, CLAIMING "y#O", CLAIMING_OF(exchange, after_claim_of(self)),
        facts->lb_cookies.at, (Py_ssize_t)facts->lb_cookies.size, boolean(is_secure(facts)));
    if (exchange->claim != NULL)
        return 1;
    release_exchange(self, exchange);
    return -1;
}

/* Sends the request to the backend of its session, whose key `template` makes; without a key, to
 * the next one of `picks`. */
static int
choose_and_send(FastPath *self, Passage *passage, PyObject *template, PyObject *picks)
{
    Facts *facts = passage->facts;
    int has_key = 1, has_id = passage->id_key != NULL;
    int opens_websocket = passage->outgoing->request.opens_websocket;
    PyObject *key = has_id ? Py_NewRef(passage->id_key) : make_key(self, facts, template, &has_key);
    if (key == NULL)
        return -1;
    PyObject *session = has_key ? find_session(self, facts, key, has_id, opens_websocket)
                                : next_pick(self, facts, picks);
    Py_DECREF(key);
    if (session == Py_False) { /* Its cookies are those of other pools, or its ids unknown. */
        has_key = 0;
        Py_SETREF(session, next_pick(self, facts, picks));
    }
    if (session == NULL)
        return -1;
    int done = 0;
    if (session == Py_None)
        count(facts, has_id ? COUNT_ISSUED_ID : COUNT_NEW_PIN);
    else if (integer_at(session, COUNTED) == COUNT_PINS_CLAIMED)
        done = claim_and_hold(self, passage, session);
    else if ((!has_key && drop_last(AS(PreparedPicks, picks)->prepared) < 0) ||
             use_version(passage, session) < 0)
        done = -1;
    else if ((done = send_to_backend(self, passage->client, session, passage->outgoing)) >= 0)
        count(facts, done ? (Count)integer_at(session, COUNTED) : COUNT_BACKEND);
    if (done > 0)
        count_session(session);
    if (!done && !has_key && session != Py_None)
        done = succeeded(call_method(picks, "put_back", "(O)", session));
    else if (done > 0 && opens_websocket && integer_at(session, COUNTED) == COUNT_PINS_NEW)
        done = record_pin(self, facts, session);
    Py_DECREF(session);
    return done;
}

/* Calls `ReactorStream.check_by`, unless the next check of `connection` is early enough. */
static int
check_by(FastPath *self, PyObject *connection, double at)
{
    HttpClient *client = struct_in(&connection);
    if (client != NULL)
        return check_http_client_by(client, at) < 0 ? -1 : 1;
    long tick = INTEGER(stream, _tick, connection);
    if (tick && (double)(tick - 1) * TICK_S <= at)
        return 1;
    PyObject *time = PyFloat_FromDouble(at);
    int done = time == NULL || call(self, connection, "check_by", time) < 0 ? -1 : 1;
    Py_XDECREF(time);
    return done;
}

static int
take_request_step(FastPath *self, Passage *passage, PyObject *step)
{
    const Request *request = &passage->outgoing->request;
    Facts *facts = passage->facts;
    PyObject *first = PyTuple_GET_ITEM(step, STEP_FIRST);
    PyObject *second = PyTuple_GET_ITEM(step, STEP_SECOND);
    int done;
    switch ((Do)integer_at(step, STEP_DO)) {
    case DO_LEAVE:
        return count(facts, integer_of(first));
    case DO_TRACE:
        return begin_trace(&self->scratch, facts, first);
    case DO_ANSWER:
        if (second != Py_None && !equals(method_of(facts->head), span_of(second)))
            return 1;
        return answer_request(self, passage, first, COUNT_OWN_ANSWER);
    case DO_LIMIT_BODY:
        facts->body_bytes_max = Py_MIN(facts->body_bytes_max, PyLong_AsSize_t(first));
        done = request->body.size + request->rest.left_bytes <= facts->body_bytes_max;
        return done ? 1 : count(facts, COUNT_LIMIT);
    case DO_LEAVE_UNLESS_WHOLE:
        return request->rest.is_over && !request->rest.is_chunked ? 1 : count(facts, COUNT_BUFFER);
    case DO_LOG_IN:
        return log_in(self, facts, first);
    case DO_LEAVE_UNLESS:
        return leave_unless(self, facts, first, integer_of(second));
    case DO_LOOK_FOR_FILE:
        return look_for_file(facts);
    case DO_LEAVE_IF_LINE_HAS:
        done = request->opens_websocket || !line_has(facts->head, first);
        return done ? 1 : count(facts, integer_of(second));
    case DO_ASK_IF_COOKIES_REPEAT:
        passage->head.is_for_python |= may_repeat_cookie(facts->head);
        return 1;
    case DO_LIMIT_RATE:
        return limit_rate(self, passage, first, second);
    case DO_READ_SOAP:
        return read_soap_header(self, facts, passage->outgoing, first, second == Py_True);
    case DO_LOOK_FOR_ID:
        return look_for_id(self, passage, first, second);
    case DO_CHECK_WITHIN:
        return check_by(self, passage->client->connection, self->now_s + PyFloat_AsDouble(first));
    case DO_SPLIT:
        passage->versions = first;
        return 1;
    case DO_SEND:
        done = complete_request(self, passage);
        return done <= 0 ? done : choose_and_send(self, passage, first, second);
    default:
        return change_head(&self->scratch, facts, &passage->head, step) < 0 ? -1 : 1;
    }
}

/* Finds out who the client is, and writes the lines that describe it. */
static int
describe_client(FastPath *self, Facts *facts, Head *head, Span authority)
{
    if (!decisions_of(facts)->has_proxies) {
        write_client(&head->text, span_of(facts->peer), is_secure(facts), authority);
        return !head->text.has_overflowed;
    }
    if ((facts->client = decide(self, facts, WHO_ASKS_OBJECT)) == NULL)
        return -1;
    append(&head->text, span_at(facts->client, CLIENT_LINES));
    return !head->text.has_overflowed;
}

static int
follow_plan(FastPath *self, Passage *passage)
{
    Span authority = passage->outgoing->request.host;
    int done = describe_client(self, passage->facts, &passage->head, authority);
    if (done <= 0)
        return done;
    PyObject *plan = find_plan(self, passage->facts, authority);
    if (plan == NULL)
        return -1;
    PyObject *steps = Py_NewRef(AS(Plan, plan)->request); /* A split changes the route. */
    if (passage->outgoing->must_await_body)
        done = integer_at(PyTuple_GET_ITEM(steps, 0), STEP_DO) == DO_READ_SOAP;
    for (Py_ssize_t i = 0; done > 0 && !passage->is_answered && i < PyTuple_GET_SIZE(steps); i++)
        done = take_request_step(self, passage, PyTuple_GET_ITEM(steps, i));
    if (done > 0 && !passage->is_answered && passage->outgoing->request.drops_upgrade)
        done = succeeded(decide(self, passage->facts, LOG_UPGRADE_OBJECT)) < 0 ? -1 : 1;
    else if (done == 0 && passage->limit != NULL)
        done = Py_MIN(call_limit(passage->limit, TAKE_BACK_OBJECT, passage->limit_key, NULL), 0);
    Py_DECREF(steps);
    return done;
}

/* Does as `write_cookies`, with the names that `decisions` has for the request's host. */
static int
write_cookies_of_host(PyObject *decisions, Request *request, Writer *out)
{
    PyObject *names = AS(Decisions, decisions)->cookie_names;
    if (!request->cookie_count)
        return write_cookies(request, NO_SPAN, out);
    if (PyBytes_Check(names))
        return write_cookies(request, span_of(names), out);
    PyObject *host = PyBytes_FromStringAndSize(request->host.at, request->host.size);
    names = host == NULL ? NULL : PyObject_GetItem(names, host);
    Py_XDECREF(host);
    if (names == NULL) {
        PyErr_Clear(); /* Python carries the request, and meets the same error. */
        return 0;
    }
    int done = write_cookies(request, span_of(names), out);
    Py_DECREF(names);
    return done;
}

int
read_outgoing(FastPath *self, const Client *client, Span message, Outgoing *outgoing)
{
    PyObject *decisions = cache_of(client->context)->decisions;
    Request *request = &outgoing->request;
    request->key = self->key;
    outgoing->may_await_body = outgoing->must_await_body = outgoing->awaits_body = 0;
    Writer out = writer_of(self->out);
    if (!read_request(message.at, message.size, &out, request) ||
        !write_cookies_of_host(decisions, request, &out))
        return 0;
    outgoing->head = (Span){message.at, message.size - request->body.size};
    outgoing->unsent = written(&out);
    return outgoing->head.size <= (size_t)AS(Decisions, decisions)->head_bytes_max;
}

int
forward_request(FastPath *self, const Client *client, Outgoing *outgoing)
{
    Facts facts = {.head = outgoing->head,
                   .context = Py_NewRef(client->context),
                   .route = Py_NewRef(AS(Decisions, cache_of(client->context)->decisions)->nowhere),
                   .peer = Py_NewRef(client->address),
                   .body_bytes_max = SIZE_MAX,
                   .is_peer_secure = client->is_secure,
                   .is_http2 = speaks_http2(client->connection),
                   .is_http10 = outgoing->request.is_http10,
                   .lb_cookies = outgoing->request.lb_cookies};
    Head head = {.text = writer_of(self->out),
                 .reserved_bytes = sizeof(WEBSOCKET_LINES "\r\n") + PARENT_LINE_BYTES +
                                   outgoing->request.body.size,
                 .is_request = 1};
    advance(&head.text, outgoing->unsent.size);
    Passage passage = {.client = client, .outgoing = outgoing, .facts = &facts, .head = head};
    outgoing->facts = &facts;
    int done = follow_plan(self, &passage);
    outgoing->facts = NULL;
    Py_XDECREF(passage.limit_key);
    Py_XDECREF(passage.id_key);
    clear_facts(&facts);
    return done;
}
