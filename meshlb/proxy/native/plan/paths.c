/* Finds the routes that match a request's path, as `routing/route_matching.py` does in Python. */
#include "paths.h"

#include "../python_objects.h"
#include "text_syntax.h"

#include <strings.h>

/* Returns whether `path` matches a pattern with stars, ignoring case. `pieces` are the literal
 * texts around the stars. Unless `capture` is NULL, it gets the text that star number `star_index`
 * has matched, if there is such a star. Python's version is `path_patterns.wildcard_captures`.
 */
static int
matches_pattern(PyObject *pieces, Span path, Py_ssize_t star_index, Span *capture)
{
    Py_ssize_t last = PySequence_Fast_GET_SIZE(pieces) - 1;
    for (Py_ssize_t i = 0; i <= last; i++) {
        Span piece = span_of(PySequence_Fast_GET_ITEM(pieces, i));
        if (piece.size > path.size)
            return 0;
        /* The first piece has to be at the start of the path, and the last one at its end. */
        size_t offset_max = i == 0 ? 0 : path.size - piece.size,
               offset = i == last ? offset_max : 0;
        while (offset <= offset_max && strncasecmp(path.at + offset, piece.at, piece.size))
            offset++;
        if (offset > offset_max)
            return 0;
        /* The star before this piece has matched the bytes that were skipped. */
        if (i == star_index + 1 && capture != NULL)
            *capture = (Span){path.at, offset};
        path = without_first(path, offset + piece.size);
    }
    return last >= 0;
}

/* The latest successful match of a regular expression. The route's steps are about to read its
 * groups, and this saves searching again. `spans` has the start and end of the match, and of each
 * group.
 */
static struct {
    PyObject *expression, *path, *spans;
} latest_match;

/* Searches `path` for `expression`, and stores a match in `latest_match`. Returns 1, 0 if there is
 * no match, or -1 with an exception set.
 */
static int
search_path(PyObject *expression, Span path)
{
    if (latest_match.expression == expression && span_of(latest_match.path).size == path.size &&
        begins_with(path, span_of(latest_match.path)))
        return 1;
    PyObject *text = PyBytes_FromStringAndSize(path.at, path.size);
    if (text == NULL)
        return -1;
    /* Python's method decodes percent escapes first; without any, the search is called directly. */
    PyObject *spans = memchr(path.at, '%', path.size) != NULL
                          ? call_method(expression, "search_path", "O", text)
                          : PyObject_CallFunction(GET(expression, search, expression), "Oin", text,
                                                  0, (Py_ssize_t)path.size);
    /* A negative start means that there is no match. */
    int found = spans == NULL ? -1 : integer_at(PySequence_Fast_GET_ITEM(spans, 0), 0) >= 0;
    if (found > 0) {
        Py_XSETREF(latest_match.expression, Py_NewRef(expression));
        Py_XSETREF(latest_match.path, Py_NewRef(text));
        Py_XSETREF(latest_match.spans, Py_NewRef(spans));
    }
    Py_DECREF(text);
    Py_XDECREF(spans);
    return found;
}

/* Returns whether `path` matches a regular expression, or -1 with an exception set. Unless
 * `capture` is NULL, it gets the text of the group with the index `group`, if that has matched.
 * Python's version is `Expression.groups_in`.
 */
static int
matches_expression(PyObject *expression, Span path, Py_ssize_t group, Span *capture)
{
    /* Compare the literal start of the expression first, which saves most calls of Python. */
    Span literal_prefix = span_of(GET(expression, beginning, expression));
    if (path.size < literal_prefix.size ||
        strncasecmp(path.at, literal_prefix.at, literal_prefix.size))
        return 0;
    int found = search_path(expression, path);
    if (found > 0 && capture != NULL && group + 1 < PySequence_Fast_GET_SIZE(latest_match.spans)) {
        PyObject *span = PySequence_Fast_GET_ITEM(latest_match.spans, group + 1);
        long start = integer_at(span, 0);
        if (start >= 0)
            *capture = (Span){path.at + start, integer_at(span, 1) - start};
    }
    return found;
}

int
matches_path(PyObject *pattern, Span path, Py_ssize_t index, Span *capture)
{
    return (PyObject *)Py_TYPE(pattern) == expression_class
               ? matches_expression(pattern, path, index, capture)
               : matches_pattern(pattern, path, index, capture);
}

inline size_t
worst_regex_cost(PyObject *paths, Span path, Span head)
{
    return path.size * AS(PathTable, paths)->work_per_path_byte +
           head.size * AS(PathTable, paths)->work_per_head_byte;
}

/* How a route's path is compared, as in `host_path.PathKind`. BEGINNING matches any leading
 * bytes, and PREFIX only whole segments: `/api` matches `/apis` with BEGINNING only.
 */
enum { PATTERN, EXACT, BEGINNING, PREFIX };

/* Returns whether `path` matches an entry of `PathTable._patterns`, or -1 with an exception set. An
 * entry has the pattern or the literal path, the route, and the kind of comparison. Python's
 * version is `host_path.path_matches`.
 */
static int
matches_entry(PyObject *entry, Span path)
{
    PyObject *text = PyTuple_GET_ITEM(entry, 0);
    if (!PyBytes_Check(text))
        return matches_path(text, path, 0, NULL);
    size_t size = PyBytes_GET_SIZE(text);
    long kind = integer_at(entry, 2);
    return begins_with(path, span_of(text)) &&
           (kind == BEGINNING || size == path.size || (kind == PREFIX && path.at[size] == '/'));
}

/* The items of a `route_spellings.SpellingEntry`. The first and third are as in `matches_entry`. */
enum { AS_WRITTEN, IN_ANY_CASE, KIND, DIFFERS_IN_LOWER_CASE };

static int
has_capital(Span text)
{
    for (size_t i = 0; i < text.size; i++)
        if (text.at[i] >= 'A' && text.at[i] <= 'Z')
            return 1;
    return 0;
}

/* Returns `path` up to the end of its first `.php` that a slash follows, or else NO_SPAN. */
static Span
script_of(Span path)
{
    for (Span rest = path; rest.size;) {
        const char *dot = memchr(rest.at, '.', rest.size);
        if (dot == NULL)
            break;
        rest = without_first(rest, dot + 1 - rest.at);
        if (begins_in_lower_case(rest, TEXT("php/")))
            return (Span){path.at, rest.at + 3 - path.at};
    }
    return NO_SPAN;
}

/* Returns whether a backend may take `path` for the path of a spelling's `entry`, as far as that
 * does not show in the entry's own pattern; or -1 with an exception set.
 */
static int
matches_loosely(PyObject *entry, Span path)
{
    PyObject *any_case = PyTuple_GET_ITEM(entry, IN_ANY_CASE);
    if (PyBytes_Check(any_case)) {
        Span lower = span_of(any_case);
        if (!begins_in_lower_case(path, lower))
            return 0;
        Span rest = without_first(path, lower.size);
        long kind = integer_at(entry, KIND);
        if (kind == BEGINNING || !rest.size)
            return 1;
        return rest.at[0] == '/' && (kind == PREFIX || rest.size == 1 || script_of(path).size);
    }

    int found = 0;
    if (any_case != PyTuple_GET_ITEM(entry, AS_WRITTEN) &&
        (PyTuple_GET_ITEM(entry, DIFFERS_IN_LOWER_CASE) == Py_True || has_capital(path)))
        found = matches_path(any_case, path, 0, NULL);
    if (!found && path.size > 1 && path.at[path.size - 1] == '/')
        found = matches_path(any_case, (Span){path.at, path.size - 1}, 0, NULL);
    Span script = found ? NO_SPAN : script_of(path);
    return script.size ? matches_path(any_case, script, 0, NULL) : found;
}

static int
contains_any(Span path, PyObject *texts)
{
    for (Py_ssize_t i = 0; i < PyList_GET_SIZE(texts); i++)
        if (contains(path, span_of(PyList_GET_ITEM(texts, i))))
            return 1;
    return 0;
}

/* Returns whether `path` has one of the `hidden_paths.COMMON_DISGUISES`, and a route hides a path.
 */
static int
has_common_disguise(PyObject *path_tables, Span path)
{
    for (Py_ssize_t i = 0; i < PyTuple_GET_SIZE(path_tables); i++)
        if (AS(PathTable, PyTuple_GET_ITEM(path_tables, i))->hides_paths)
            return contains(path, TEXT("%2F")) || contains(path, TEXT("%0A"));
    return 0;
}

int
may_be_misread(PyObject *path_tables, Span path, int restricts_access, size_t work_max)
{
    int is_judged = restricts_access;
    for (Py_ssize_t i = 0; i < PyTuple_GET_SIZE(path_tables); i++) {
        const PathTable *paths = AS(PathTable, PyTuple_GET_ITEM(path_tables, i));
        if (contains_any(path, paths->disguises))
            return 1;
        if (!PyList_GET_SIZE(paths->_spelling_entries))
            continue;
        is_judged = 1;
        if (path.size * paths->work_per_path_byte > work_max ||
            (paths->_has_escapable_spelling && memchr(path.at, '%', path.size) != NULL))
            return 1;
        for (Py_ssize_t j = 0; j < PyList_GET_SIZE(paths->_spelling_entries); j++) {
            PyObject *entry = PyList_GET_ITEM(paths->_spelling_entries, j);
            int found = matches_loosely(entry, path);
            if (found < 0 || (found && matches_entry(entry, path) <= 0))
                return 1;
        }
    }
    return is_ambiguous(path) &&
           (is_judged || contains(path, TEXT("..")) || contains(path, TEXT("%252")) ||
            has_common_disguise(path_tables, path));
}

int
may_be_closed_by_wider_host(PyObject *paths, Span path)
{
    PathSearch search = {NULL, NULL};
    PyObject *rules = AS(PathTable, paths)->wider_rules;
    return rules != Py_None && search_paths(&search, rules, path);
}

/* Offers the request to `route`, which is NULL after a failed look-up, and to the later routes with
 * the same host and path. Returns 1 if one accepts it, 0 if none does, or -1 with an exception set.
 */
static int
try_route_chain(PathSearch *search, PyObject *route)
{
    if (route == NULL)
        return PyErr_Occurred() ? -1 : 0;
    for (; route != Py_None; route = GET(route, next_at_host_path, route)) {
        int is_accepted = search->accepts == NULL ? 1 : search->accepts(search, route);
        search->found = route;
        if (is_accepted)
            return is_accepted;
    }
    return 0;
}

/* Tries the entries of `byte_prefixes` from `*next_index` on, as long as their prefixes have at
 * least `prefix_bytes_min`. The list has pairs of a prefix and a route, longest prefix first. The
 * result is that of `try_route_chain`.
 */
static int
try_byte_prefixes(PathSearch *search, PyObject *byte_prefixes, Py_ssize_t *next_index,
                  size_t prefix_bytes_min, Span path)
{
    int found = 0;
    for (; !found && *next_index < PyList_GET_SIZE(byte_prefixes); ++*next_index) {
        PyObject *pair = PyList_GET_ITEM(byte_prefixes, *next_index);
        if (span_at(pair, 0).size < prefix_bytes_min)
            break;
        if (begins_with(path, span_at(pair, 0)))
            found = try_route_chain(search, PyTuple_GET_ITEM(pair, 1));
    }
    return found;
}

int
search_paths(PathSearch *search, PyObject *paths, Span path)
{
    assert(path.size > 0 && path.at[0] == '/');
    PyObject *exact = AS(PathTable, paths)->_exact, *patterns = AS(PathTable, paths)->_patterns;
    PyObject *segment_prefixes = AS(PathTable, paths)->_prefixes,
             *byte_prefixes = AS(PathTable, paths)->_string_prefixes;
    int found =
        PyDict_GET_SIZE(exact) ? try_route_chain(search, look_up(exact, path.at, path.size)) : 0;
    for (Py_ssize_t i = 0; !found && i < PyList_GET_SIZE(patterns); i++)
        if ((found = matches_entry(PyList_GET_ITEM(patterns, i), path)) > 0)
            found = try_route_chain(search, PyTuple_GET_ITEM(PyList_GET_ITEM(patterns, i), 1));

    /* Find the end of the longest prefix that a route can have; deeper segments do not matter. */
    size_t prefix_end = 0;
    long depth = AS(PathTable, paths)->_prefix_depth;
    while (prefix_end < path.size && (path.at[prefix_end] != '/' || depth--))
        prefix_end++;

    /* Shorten the prefix segment by segment. Before each, try the byte prefixes that are longer. */
    Py_ssize_t next_index = 0;
    while (!found && PyDict_GET_SIZE(segment_prefixes)) {
        if (!(found = try_byte_prefixes(search, byte_prefixes, &next_index, prefix_end + 1, path)))
            found = try_route_chain(search, look_up(segment_prefixes, path.at, prefix_end));
        if (!prefix_end)
            break;
        while (path.at[--prefix_end] != '/')
            ;
    }
    return found ? found : try_byte_prefixes(search, byte_prefixes, &next_index, 0, path);
}
