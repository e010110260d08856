/* The state of a listener: its remembered decisions, its clients and its counts. */

#pragma once

#include "struct.h"

#define Decisions_FIELDS(F) \
    F(dict, sessions) \
    F(dict, answers) \
    F(memoryview, change_counters) \
    F(memoryview, counts) \
    F(object, only) \
    F(object, nowhere) \
    F(dict, hosts) \
    F(bool, closes) \
    F(object, cookie_names) \
    F(bool, has_proxies) \
    F(int, head_bytes_max)
STRUCT(Decisions);

#define DecisionCache_FIELDS(F) \
    F(object, decisions) \
    F(bool, takes_plans)
STRUCT(DecisionCache);

#define ListenerClients_FIELDS(F) \
    F(object, native) \
    F(object, opening_plan) \
    F(int, accept_credit) \
    F(int, last_fd) \
    F(int, accepted) \
    F(int, tunnels_open) \
    F(bool, draining) \
    F(bool, parking)
STRUCT(ListenerClients);

#define Acceptor_FIELDS(F) \
    F(object, _clients) \
    F(int, _ready_in_batch)
STRUCT(Acceptor);

#define RequestRecorder_FIELDS(F) \
    F(object, requests) \
    F(object, access_log) \
    F(int, logs_from_status) \
    F(float, logs_beyond_s)
STRUCT(RequestRecorder);

#define RequestCounts_FIELDS(F) \
    F(dict, latest)
STRUCT(RequestCounts);

#define Latest_FIELDS(F) \
    F(dict, usual) \
    F(float, usual_s) \
    F(int, usual_bytes) \
    F(list, ended) \
    F(dict, served) \
    F(dict, errors) \
    F(list, some_served) \
    F(list, some_refused)
STRUCT(Latest);
