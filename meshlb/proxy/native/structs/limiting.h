/* Rate limits on clients, and a backend's counts and its limit on concurrent requests.
 *
 * Each `F(type, name)` is also an attribute of the Python class with the struct's name, which
 * documents it; see `struct.h`.
 */

#pragma once

#include "struct.h"

/* A rate limit, with a leaky bucket for each client. */
#define Limit_FIELDS(F) \
    F(dict, _buckets) \
    F(float, _rate_per_s) \
    F(float, _admit_level_max) /* The highest level at which another request still fits. */ \
    F(float, _credit_max) \
    F(float, _cooling_factor) /* The fraction of the rate at which `Bucket.heat` falls. */ \
    F(float, _report_threshold) /* The heat above which a client is reported. */ \
    F(float, _heat_max)
STRUCT(Limit);

/* The leaky bucket of one client. */
#define Bucket_FIELDS(F) \
    F(float, at) /* When the other values were correct. */ \
    F(float, level) /* The requests that have not leaked yet. */ \
    F(float, credit) /* What an empty bucket could have leaked lately. */ \
    F(float, heat) /* A second level, which decides whether to report the client. */ \
    F(float, unreported) /* The requests that other processes do not know of yet. */ \
    F(bool, is_report_due) /* The bucket is queued for the next report. */
STRUCT(Bucket);

/* The counts of one backend that other processes may see. */
#define SharedCounts_FIELDS(F) \
    F(object, connections) /* A view of one int; None if there is one process. */ \
    F(memoryview, activity) /* A view of doubles. */
STRUCT(SharedCounts);

/* The limit on the concurrent requests of one backend, and its queue. */
#define Capacity_FIELDS(F) \
    F(dict, waiting) /* The requests in this queue. */ \
    F(dict, redispatchable) /* The pool's queued requests that may go to another backend. */ \
    F(bool, will_admit) /* A wake-up of the queue was requested in this batch. */ \
    F(float, process_quota) /* The slots this process may use without checking others. */ \
    F(float, quota_valid_until)
STRUCT(Capacity);

/* A request in such a queue. Its `result` is None while it waits. */
#define QueuedRequest_FIELDS(F) \
    F(object, owner) \
    F(object, result)
STRUCT(QueuedRequest);
