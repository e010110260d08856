#include "rate_limits.h"

#include "../python_objects.h"

int
admit(PyObject *limit, PyObject *key, PyObject *now, int *is_beyond)
{
    const Limit *params = AS(Limit, limit);
    PyObject *found = PyDict_GetItemWithError(params->_buckets, key);
    if (found == NULL)
        return PyErr_Occurred() ? -1 : 0;
    Bucket *bucket = AS(Bucket, found), next = *bucket;
    double now_s = PyFloat_AsDouble(now), leaks = (now_s - next.at) * params->_rate_per_s;
    if (leaks > 0) {
        next.at = now_s;
        next.level -= leaks;
        if (next.level < 0) {
            next.credit = Py_MIN(next.credit - next.level, params->_credit_max);
            next.level = 0;
        }
        if (params->_warm)
            next.heat = Py_MAX(next.heat - leaks * params->_calm, 0);
        if (params->_warm && !next.is_news)
            next.untold = Py_MAX(next.untold - leaks, 0);
    }
    *is_beyond = next.level > params->_brim;
    next.level += 1;
    if (params->_warm) {
        next.heat = Py_MIN(next.heat + 1, params->_heat_max);
        next.untold += 1;
    }
    if (*is_beyond || (params->_warm && next.heat > params->_warm && !next.is_news))
        return 0;
    *bucket = next;
    return 1;
}

int
call_limit(PyObject *limit, PyObject *method, PyObject *key, PyObject *now)
{
    PyObject *said = PyObject_CallMethodObjArgs(limit, method, key, now, NULL);
    int result = said == NULL ? -1 : said != Py_False;
    Py_XDECREF(said);
    return result;
}
