/* Looks up routing decisions in a listener's cache, and calls Python on a miss.
 *
 * A `callback` is a `PlanCallback`: a Python function, and the template for its cache key. A
 * `session` is a `KnownSession`, the decision on the backend of a request. A plan is a route
 * compiled into steps, and `facts` are the properties of a request that fill such a template.
 */
#include "decisions.h"

#include "paths.h"
#include "text_syntax.h"

inline int
count_request(const Facts *facts, Count counter)
{
    counters_in(decisions_of(facts)->counts)[counter]++;
    return 0;
}

PyObject *
make_cache_key(FastPath *self, Facts *facts, PyObject *template, int *has_value)
{
    FilledTemplate key;
    int result =
        template == Py_None ? 0 : fill_template(&self->scratch, facts, NULL, template, &key);
    *has_value = result <= 0 || key.has_value;
    if (result <= 0)
        return result < 0 ? NULL : Py_NewRef(Py_None);
    return PyBytes_FromStringAndSize(key.text.at, key.text.size);
}

PyObject *
get_decision(FastPath *self, Facts *facts, PyObject *callback)
{
    int has_value;
    PyObject *key =
        make_cache_key(self, facts, PyTuple_GET_ITEM(callback, QUESTION_KEY), &has_value);
    if (key == NULL)
        return NULL;

    /* Python caches nothing under the key None, so a callback without a key is always called. */
    PyObject *cached = PyDict_GetItem(decisions_of(facts)->callback_results, key);
    PyObject *decision = NULL;
    if (cached != NULL && self->now_s < PyFloat_AS_DOUBLE(PyTuple_GET_ITEM(cached, ANSWER_UNTIL)))
        decision = Py_NewRef(PyTuple_GET_ITEM(cached, ANSWER_DECISION));
    else if (sync_reactor(self) == 0)
        decision = PyObject_CallFunction(
            run_callback_OBJECT, REQUEST_FORMAT "OOO", REQUEST_ARGS(facts),
            PyTuple_GET_ITEM(callback, QUESTION_DECIDE), key, or_none(facts->soap_elements));
    Py_DECREF(key);
    return decision;
}

/* The route ------------------------------------------------------------------------------------ */

PyObject *
use_route(Facts *facts, PyObject *route)
{
    Py_SETREF(facts->route, Py_NewRef(route));
    /* Python compiles a route's plan when the route gets its first request. */
    if (GET(route, plan, route) == Py_None && discard_result(PyObject_CallFunctionObjArgs(
                                                  plan_of_OBJECT, facts->context, route, NULL)) < 0)
        return NULL;
    return GET(route, plan, route);
}

/* A path search, with the request that has to meet the conditions of each matching route. */
typedef struct {
    /* It comes first, so that `meets_route_conditions` can cast its pointer to this struct. */
    PathSearch search;
    FastPath *self;
    Facts *facts;
    int needs_python; /* The search has stopped, and Python has to route the request. */
    size_t
        bytes_read; /* The size of the head, once for each route whose conditions were checked. */
} RouteSearch;

/* Returns whether the request meets the conditions of `route` other than host and path, or -1 with
 * an exception set. This also makes `route` the request's route.
 */
static int
meets_route_conditions(PathSearch *search, PyObject *route)
{
    RouteSearch *route_search = (RouteSearch *)search;
    PyObject *plan = use_route(route_search->facts, route);
    if (plan == NULL || AS(Plan, plan)->conditions == Py_None)
        return plan == NULL ? -1 : 1;
    /* Each route's cache key is read from the head again, whereas Python parses the head once. */
    if ((route_search->bytes_read += route_search->facts->head.size) >
        (size_t)CONDITION_BYTES_MAX) {
        route_search->needs_python = 1;
        return 1;
    }
    PyObject *is_met =
        get_decision(route_search->self, route_search->facts, AS(Plan, plan)->conditions);
    route_search->needs_python = is_met == Py_None;
    int result = is_met == NULL ? -1 : is_met != Py_False;
    Py_XDECREF(is_met);
    return result;
}

/* Lets Python route the request. Returns the route's plan, or NULL with an exception set. */
static PyObject *
ask_for_plan(FastPath *self, Facts *facts)
{
    PyObject *route = get_decision(self, facts, CHOOSE_ROUTE_OBJECT);
    PyObject *plan = route == NULL ? NULL : use_route(facts, route);
    Py_XDECREF(route);
    return plan;
}

PyObject *
find_plan(FastPath *self, Facts *facts, Span authority)
{
    if (decisions_of(facts)->has_address_rules) {
        /* For an address that is not cached, this calls Python, which needs no clock for it. */
        PyObject *admitted = decisions_of(facts)->admitted_addresses;
        PyObject *decision = PyObject_GetItem(admitted, address_of(facts));
        if (decision == NULL)
            return NULL;
        int is_admitted = decision == Py_True;
        Py_DECREF(decision);
        if (!is_admitted) /* A few built-in routes answer even a refused client. */
            return ask_for_plan(self, facts);
    }

    const Decisions *decisions = decisions_of(facts);
    if (decisions->sole_route != Py_None) /* One route takes all requests of this listener. */
        return use_route(facts, decisions->sole_route);

    Span path = normalised_path_of(&self->scratch, facts);
    PyObject *path_tables =
        path.at != NULL ? look_up(decisions->hosts, authority.at, authority.size) : NULL;
    /* A call of Python during the search may empty the cache of hosts. */
    Py_XINCREF(path_tables);
    if (path_tables != NULL &&
        may_be_misread(path_tables, path, decisions->restricts_access, WORK_MAX))
        Py_CLEAR(path_tables);
    if (path_tables != NULL) {
        RouteSearch search = {{meets_route_conditions, NULL}, self, facts, 0, 0};
        int found = 0;
        size_t regex_cost = 0;
        for (Py_ssize_t i = 0; !found && i < PyTuple_GET_SIZE(path_tables); i++) {
            PyObject *paths = PyTuple_GET_ITEM(path_tables, i);
            /* Search only while the worst-case cost of regular expressions is within budget. */
            if ((regex_cost += worst_regex_cost(paths, path, facts->head)) <= (size_t)WORK_MAX)
                found = search_paths(&search.search, paths, path);
            if (found > 0 && may_be_closed_by_wider_host(paths, path))
                search.needs_python = 1;
        }
        Py_DECREF(path_tables);
        if (found && !search.needs_python)
            return found < 0 ? NULL : use_route(facts, facts->route);
        /* If the search was complete, no route matches. */
        if (!found && regex_cost <= (size_t)WORK_MAX)
            return use_route(facts, decisions_of(facts)->not_found_route);
    }

    /* The host is not cached, the request is odd, or the search is too costly: Python routes. */
    return PyErr_Occurred() ? NULL : ask_for_plan(self, facts);
}

/* The session ---------------------------------------------------------------------------------- */

int
is_session_valid(FastPath *self, const Facts *facts, PyObject *session)
{
    /* A counter changes when a pin (stick-table entry) moves to another backend. The first counter
     * is for changes that affect all pins, and is 0 if moves are not tracked. PLACE has the index
     * of the counter for the session's pin, and OTHER_PLACE that for a second pin, or 0.
     */
    uint64_t *change_counters = counters_in(decisions_of(facts)->change_counters);
    uint64_t global_changes = __atomic_load_n(change_counters, __ATOMIC_ACQUIRE);
    uint64_t key_changes =
        __atomic_load_n(change_counters + integer_at(session, PLACE), __ATOMIC_ACQUIRE);
    long other_counter_index = integer_at(session, OTHER_PLACE);
    if (other_counter_index)
        key_changes += __atomic_load_n(change_counters + other_counter_index, __ATOMIC_ACQUIRE);

    /* The backend must also still accept its sessions, and `has_many_endpoints` must be unchanged:
     * once its host name has had several addresses, each session is pinned to one of them. */
    PyObject *backend = PyTuple_GET_ITEM(session, BACKEND);
    return self->now_s < PyFloat_AS_DOUBLE(PyTuple_GET_ITEM(session, UNTIL)) && global_changes &&
           global_changes + key_changes == (uint64_t)integer_at(session, CHANGE_COUNT) &&
           GET(backend, accepts_pinned, backend) == Py_True &&
           GET(backend, has_many_endpoints, GET(backend, configured_backend, backend)) ==
               PyTuple_GET_ITEM(session, HAS_MANY_ENDPOINTS);
}

PyObject *
find_cached_session(FastPath *self, PyObject *context, PyObject *key)
{
    const Facts facts = {.context = context};
    PyObject *session = PyDict_GetItem(decisions_of(&facts)->sessions, key);
    return session != NULL && is_session_valid(self, &facts, session) ? session : NULL;
}

PyObject *
find_session(FastPath *self, Facts *facts, PyObject *key, int has_id, int is_last_request)
{
    PyObject *session = PyDict_GetItem(decisions_of(facts)->sessions, key);
    if (session != NULL && is_session_valid(self, facts, session))
        return Py_NewRef(session);
    if (sync_reactor(self) < 0)
        return NULL;
    return PyObject_CallFunction(
        resolve_session_OBJECT, "OOy#y#OOOOOO", facts->context, facts->route, facts->head.at,
        (Py_ssize_t)facts->head.size, facts->lb_cookies.at, (Py_ssize_t)facts->lb_cookies.size,
        or_none(facts->soap_elements), address_of(facts), boolean(is_secure(facts)), key,
        boolean(has_id), boolean(is_last_request));
}

PyObject *
peek_next_pick(FastPath *self, const Facts *facts, PyObject *picks)
{
    PyObject *prepared = AS(PreparedPicks, picks)->prepared, *secure = boolean(is_secure(facts));
    /* Picks are the backends that the balancer has chosen in advance, for requests without a
     * session key. They expire, and their cookies are made for clients either with or without TLS.
     */
    int has_usable_pick = PyList_GET_SIZE(prepared) &&
                          self->now_s < AS(PreparedPicks, picks)->until &&
                          boolean(AS(PreparedPicks, picks)->secure) == secure;
    Span target = has_usable_pick ? NO_SPAN : target_of(facts->head);
    if (!has_usable_pick && discard_result(call_method(picks, "prepare", "OOy#", self->now, secure,
                                                       target.at, (Py_ssize_t)target.size)) < 0)
        return NULL;
    /* The picks are used from the end of the list. */
    Py_ssize_t size = PyList_GET_SIZE(prepared);
    return Py_NewRef(size ? PyList_GET_ITEM(prepared, size - 1) : Py_None);
}
