/* The common case of a rate limit's leaky bucket; `core/load/rate_limits.py` explains the
 * algorithm.
 *
 * A bucket's `level` rises by one for each request, and leaks at the limit's rate. If several
 * processes share the limit, they report busy clients to each other: those whose `heat`, a second
 * level that leaks more slowly, is above a threshold.
 */
#include "rate_limits.h"

#include "../python_objects.h"

int
try_admit(PyObject *limit, PyObject *key, PyObject *now, int *is_over_limit)
{
    const Limit *params = AS(Limit, limit);
    PyObject *found = PyDict_GetItemWithError(params->_buckets, key);
    if (found == NULL)
        return PyErr_Occurred() ? -1 : 0;

    /* Work on a copy, so that the bucket is unchanged if Python has to decide. */
    Bucket *bucket = AS(Bucket, found), updated = *bucket;
    double now_s = PyFloat_AsDouble(now), leaked = (now_s - updated.at) * params->_rate_per_s;
    if (leaked > 0) {
        updated.at = now_s;
        updated.level -= leaked;
        if (updated.level < 0) {
            /* The bucket is empty. The rest of the leak offsets requests that are reported late. */
            updated.credit = Py_MIN(updated.credit - updated.level, params->_credit_max);
            updated.level = 0;
        }
        /* The threshold is 0 if no other process shares the limit. */
        if (params->_report_threshold)
            updated.heat = Py_MAX(updated.heat - leaked * params->_cooling_factor, 0);
        if (params->_report_threshold && !updated.is_report_due)
            updated.unreported = Py_MAX(updated.unreported - leaked, 0);
    }

    *is_over_limit = updated.level > params->_admit_level_max;
    updated.level += 1;
    if (params->_report_threshold) {
        updated.heat = Py_MIN(updated.heat + 1, params->_heat_max);
        updated.unreported += 1;
    }
    /* Only Python can queue a client for the next report. */
    if (*is_over_limit || (params->_report_threshold && updated.heat > params->_report_threshold &&
                           !updated.is_report_due))
        return 0;
    *bucket = updated;
    return 1;
}

int
call_limit_method(PyObject *limit, PyObject *method, PyObject *key, PyObject *now)
{
    PyObject *returned = PyObject_CallMethodObjArgs(limit, method, key, now, NULL);
    int result = returned == NULL ? -1 : returned != Py_False;
    Py_XDECREF(returned);
    return result;
}
