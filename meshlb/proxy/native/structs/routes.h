/* Routing: the index that finds a route, the route's compiled form, the backends that it uses next,
 * and the counts of their sessions.
 *
 * Each `F(type, name)` is also an attribute of the Python class with the struct's name, which
 * documents it; see `struct.h`.
 */

#pragma once

#include "struct.h"

/* The routes of one host, by path. The last two fields bound the cost of regular expressions. */
#define PathTable_FIELDS(F) \
    F(dict, _exact) \
    F(dict, _prefixes) /* The routes that match whole leading segments. */ \
    F(int, _prefix_depth) /* The most segments in one of those prefixes. */ \
    F(list, _string_prefixes) /* The routes that match leading bytes, longest first. */ \
    F(list, _patterns) \
    F(list, _spelling_entries) /* The paths that are closed or limited in any spelling. */ \
    F(bool, _has_escapable_spelling) /* Escapes can hide one of them. */ \
    F(bool, hides_paths) /* The node itself answers some paths, as with a redirect. */ \
    F(list, disguises) /* The texts that can disguise these paths, but not every path. */ \
    F(object, wider_rules) /* The closed paths of less specific hosts, or None. */ \
    F(int, work_per_path_byte) \
    F(int, work_per_head_byte)
STRUCT(PathTable);

/* A route, compiled into steps that C carries out. */
#define Plan_FIELDS(F) \
    F(tuple_or_none, conditions) /* The route's conditions other than host and path. */ \
    F(tuple, request) /* The steps for a request. */ \
    F(tuple, response) /* The steps for a response head. */ \
    F(tuple, learning) /* The steps that find out if a response may begin a session. */ \
    F(tuple, switching) /* The steps for a 101 response. */ \
    F(float, response_timeout_s) \
    F(float, idle_timeout_s) \
    F(float, handoff_after_s) /* The age at which Python takes an exchange over. */ \
    F(float, recheck_s) /* How often a long exchange is checked. */ \
    F(tuple_or_none, log) /* The template of the access-log line. */
STRUCT(Plan);

/* The backends that the balancer has chosen in advance, for requests without a session key. */
#define PreparedPicks_FIELDS(F) \
    F(list, prepared) \
    F(float, until) /* When they become too old. */ \
    F(bool, secure) /* Their cookies are for clients that use TLS. */
STRUCT(PreparedPicks);

/* The session counters of one pool. */
#define SessionMeter_FIELDS(F) \
    F(int, known) /* The requests of a session that had a backend already. */ \
    F(int, new_sessions) /* The requests that began a session. */ \
    F(int, keyless) /* The requests without a session key. */ \
    F(float, sample_at) /* Responses are sampled from this time on. */
STRUCT(SessionMeter);
