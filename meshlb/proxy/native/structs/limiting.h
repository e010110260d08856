/* The limits on the rate of a client, and on the requests that a backend has at once. */

#pragma once

#include "struct.h"

#define Limit_FIELDS(F) \
    F(dict, _buckets) \
    F(float, _rate_per_s) \
    F(float, _brim) \
    F(float, _credit_max) \
    F(float, _calm) \
    F(float, _warm) \
    F(float, _heat_max)
STRUCT(Limit);

#define Bucket_FIELDS(F) \
    F(float, at) \
    F(float, level) \
    F(float, credit) \
    F(float, heat) \
    F(float, untold) \
    F(bool, is_news)
STRUCT(Bucket);

#define Capacity_FIELDS(F) \
    F(dict, waiting) \
    F(dict, redispatchable) \
    F(bool, will_admit) \
    F(float, part) \
    F(float, part_until)
STRUCT(Capacity);

#define QueuedRequest_FIELDS(F) \
    F(object, owner) \
    F(object, result)
STRUCT(QueuedRequest);
