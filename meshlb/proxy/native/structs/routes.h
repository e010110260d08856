/* The index that finds a route, its plan, the backends that it uses next, and their sessions. */

#pragma once

#include "struct.h"

#define Paths_FIELDS(F) \
    F(dict, _exact) \
    F(dict, _prefixes) \
    F(int, _depth) \
    F(list, _beginnings) \
    F(list, _patterns) \
    F(int, work_per_path_byte) \
    F(int, work_per_head_byte)
STRUCT(Paths);

#define Plan_FIELDS(F) \
    F(tuple_or_none, conditions) \
    F(tuple, request) \
    F(tuple, response) \
    F(tuple, learning) \
    F(tuple, switching) \
    F(float, response_s) \
    F(float, idle_s) \
    F(float, limit_s) \
    F(float, recheck_s) \
    F(tuple_or_none, log)
STRUCT(Plan);

#define PreparedPicks_FIELDS(F) \
    F(list, prepared) \
    F(float, until) \
    F(bool, secure)
STRUCT(PreparedPicks);

#define SessionMeter_FIELDS(F) \
    F(int, known) \
    F(int, begun) \
    F(int, keyless) \
    F(float, sample_at)
STRUCT(SessionMeter);
