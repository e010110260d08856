/* Finds the routes that match a request's path, as `routing/route_matching.py` does in Python. */

#pragma once

#include "../span.h"

/* Returns whether `path` matches `pattern`, or -1 with an exception set. `pattern` is a regular
 * expression, or a pattern with stars, given as the literal pieces between them.
 *
 * Unless `capture` is NULL, it gets the text that the group or star number `index` has matched, if
 * any.
 */
int matches_path(PyObject *pattern, Span path, Py_ssize_t index, Span *capture);

/* Returns the worst-case cost of the regular expressions in the routes of `paths` for one request,
 * in the units of `RegexBudget`. If these costs add up to more than WORK_MAX, the caller leaves the
 * search to Python.
 */
size_t worst_regex_cost(PyObject *paths, Span path, Span head);

/* Returns whether the route of another reading or spelling of `path` may be stricter than its own,
 * as for `/Admin` and `/admin`, or for `/public/..%2Fadmin`. Python then decides. The result is
 * also 1 if an exception is set, or if regular expressions could cost more than `work_max`.
 *
 * `path_tables` is a tuple of `PathTable`s. Python's version is `RouteTable._may_be_misread`
 * together with `_may_be_disguised`.
 */
int may_be_misread(PyObject *path_tables, Span path, int restricts_access, size_t work_max);

/* Returns whether a less specific host may close `path`, although one of the routes in `paths` has
 * accepted it. Python then decides. The result is also 1 if an exception is set.
 */
int may_be_closed_by_wider_host(PyObject *paths, Span path);

/* A search for the first route that matches a path and accepts the request. */
typedef struct PathSearch {
    /* Returns whether `route` accepts the request, or -1 with an exception set. If this pointer is
     * NULL, every route does. */
    int (*accepts)(struct PathSearch *search, PyObject *route);
    PyObject *found; /* The route that was tried last, which is the result after a success. */
} PathSearch;

/* Searches `paths`, the routes of one host, for `path`, which begins with a slash. Returns 1 if a
 * route accepts the request, 0 if none does, or -1 with an exception set.
 *
 * The order is that of `PathTable.matching`: the exact path, the patterns, and then the prefixes
 * from the longest one.
 */
int search_paths(PathSearch *search, PyObject *paths, Span path);
