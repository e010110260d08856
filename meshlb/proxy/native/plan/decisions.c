#include "decisions.h"

#include "paths.h"
#include "text_syntax.h"

inline int
count(const Facts *facts, Count what)
{
    numbers_of(decisions_of(facts)->counts)[what]++;
    return 0;
}

PyObject *
make_key(FastPath *self, Facts *facts, PyObject *template, int *has_value)
{
    Filled key;
    int done = template == Py_None ? 0 : fill(&self->scratch, facts, NULL, template, &key);
    *has_value = done <= 0 || key.has_value;
    if (done <= 0)
        return done < 0 ? NULL : Py_NewRef(Py_None);
    return PyBytes_FromStringAndSize(key.text.at, key.text.size);
}

PyObject *
decide(FastPath *self, Facts *facts, PyObject *question)
{
    int has_value;
    PyObject *key = make_key(self, facts, PyTuple_GET_ITEM(question, QUESTION_KEY), &has_value);
    if (key == NULL)
        return NULL;
    PyObject *answer = PyDict_GetItem(decisions_of(facts)->answers, key);
    PyObject *decision = NULL;
    if (answer != NULL && self->now_s < PyFloat_AS_DOUBLE(PyTuple_GET_ITEM(answer, ANSWER_UNTIL)))
        decision = Py_NewRef(PyTuple_GET_ITEM(answer, ANSWER_DECISION));
    else if (sync_reactor(self) == 0)
        decision = PyObject_CallFunction(answer_OBJECT, ASKING "OOO", ASKING_OF(facts),
                                         PyTuple_GET_ITEM(question, QUESTION_DECIDE), key,
                                         or_none(facts->soap_elements));
    Py_DECREF(key);
    return decision;
}

/* The route ------------------------------------------------------------------------------------ */

PyObject *
use_route(Facts *facts, PyObject *route)
{
    Py_SETREF(facts->route, Py_NewRef(route));
    if (GET(route, plan, route) == Py_None &&
        succeeded(PyObject_CallFunctionObjArgs(plan_of_OBJECT, facts->context, route, NULL)) < 0)
        return NULL;
    return GET(route, plan, route);
}

typedef struct {
    Search search;
    FastPath *self;
    Facts *facts;
} RouteSearch;

static int
takes_request(Search *search, PyObject *route)
{
    RouteSearch *whole = (RouteSearch *)search;
    PyObject *plan = use_route(whole->facts, route);
    if (plan == NULL || AS(Plan, plan)->conditions == Py_None)
        return plan == NULL ? -1 : 1;
    PyObject *takes = decide(whole->self, whole->facts, AS(Plan, plan)->conditions);
    int result = takes == NULL ? -1 : takes == Py_True;
    Py_XDECREF(takes);
    return result;
}

PyObject *
find_plan(FastPath *self, Facts *facts, Span authority)
{
    const Decisions *decisions = decisions_of(facts);
    if (decisions->only != Py_None)
        return use_route(facts, decisions->only);
    Span path = path_of(&self->scratch, facts);
    int is_plain = path.at != NULL && !(decisions->closes && is_ambiguous(path));
    PyObject *places = is_plain ? look_up(decisions->hosts, authority.at, authority.size) : NULL;
    if (places != NULL) {
        RouteSearch search = {{takes_request, NULL}, self, facts};
        int found = 0;
        size_t work = 0;
        Py_INCREF(places); /* Python may empty its cache when it is asked. */
        for (Py_ssize_t i = 0; !found && i < PyTuple_GET_SIZE(places); i++) {
            PyObject *paths = PyTuple_GET_ITEM(places, i);
            if ((work += most_work(paths, path, facts->head)) <= (size_t)WORK_MAX)
                found = try_paths(&search.search, paths, path);
        }
        Py_DECREF(places);
        if (found)
            return found < 0 ? NULL : use_route(facts, facts->route);
        if (work <= (size_t)WORK_MAX)
            return use_route(facts, decisions_of(facts)->nowhere);
    }
    PyObject *route = PyErr_Occurred() ? NULL : decide(self, facts, WHICH_ROUTE_OBJECT);
    PyObject *plan = route == NULL ? NULL : use_route(facts, route);
    Py_XDECREF(route);
    return plan;
}

/* The session ---------------------------------------------------------------------------------- */

int
session_holds(FastPath *self, const Facts *facts, PyObject *session)
{
    uint64_t *change_counters = numbers_of(decisions_of(facts)->change_counters);
    uint64_t of_all = __atomic_load_n(change_counters, __ATOMIC_ACQUIRE);
    uint64_t of_key =
        __atomic_load_n(change_counters + integer_at(session, PLACE), __ATOMIC_ACQUIRE);
    long other_place = integer_at(session, OTHER_PLACE);
    if (other_place)
        of_key += __atomic_load_n(change_counters + other_place, __ATOMIC_ACQUIRE);
    PyObject *backend = PyTuple_GET_ITEM(session, BACKEND);
    return self->now_s < PyFloat_AS_DOUBLE(PyTuple_GET_ITEM(session, UNTIL)) && of_all &&
           of_all + of_key == (uint64_t)integer_at(session, CHANGE_COUNT) &&
           GET(backend, accepts_pinned, backend) == Py_True &&
           GET(backend, has_many_endpoints, GET(backend, configured_backend, backend)) ==
               PyTuple_GET_ITEM(session, HAS_MANY_ENDPOINTS);
}

PyObject *
recall_session(FastPath *self, PyObject *context, PyObject *key)
{
    const Facts facts = {.context = context};
    PyObject *session = PyDict_GetItem(decisions_of(&facts)->sessions, key);
    return session != NULL && session_holds(self, &facts, session) ? session : NULL;
}

PyObject *
find_session(FastPath *self, Facts *facts, PyObject *key, int has_id, int is_last)
{
    PyObject *session = PyDict_GetItem(decisions_of(facts)->sessions, key);
    if (session != NULL && session_holds(self, facts, session))
        return Py_NewRef(session);
    if (sync_reactor(self) < 0)
        return NULL;
    return PyObject_CallFunction(which_session_OBJECT, "OOy#y#OOOOOO", facts->context, facts->route,
                                 facts->head.at, (Py_ssize_t)facts->head.size, facts->lb_cookies.at,
                                 (Py_ssize_t)facts->lb_cookies.size, or_none(facts->soap_elements),
                                 address_of(facts), boolean(is_secure(facts)), key, boolean(has_id),
                                 boolean(is_last));
}

PyObject *
next_pick(FastPath *self, const Facts *facts, PyObject *picks)
{
    PyObject *prepared = AS(PreparedPicks, picks)->prepared, *secure = boolean(is_secure(facts));
    int is_ready = PyList_GET_SIZE(prepared) && self->now_s < AS(PreparedPicks, picks)->until &&
                   boolean(AS(PreparedPicks, picks)->secure) == secure;
    Span target = is_ready ? NO_SPAN : target_of(facts->head);
    if (!is_ready && succeeded(call_method(picks, "prepare", "OOy#", self->now, secure, target.at,
                                           (Py_ssize_t)target.size)) < 0)
        return NULL;
    Py_ssize_t size = PyList_GET_SIZE(prepared);
    return Py_NewRef(size ? PyList_GET_ITEM(prepared, size - 1) : Py_None);
}
