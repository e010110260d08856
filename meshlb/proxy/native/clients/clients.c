/* Native clients, which C serves as structs without Python objects, and the sets that hold them.
 * Each set keeps its clients in a heap by deadline. `clients.h` describes the public functions.
 */
#include "clients.h"

#include <structmember.h>

/* The heap ------------------------------------------------------------------------------------- */

static void
put_in_heap(NativeClients *client_set, Py_ssize_t index, Native *client)
{
    client_set->heap[index] = client;
    client->heap_index = index;
}

/* Puts `client` into the vacant heap index `index`, and sifts it up or down by its deadline. */
static void
sift(NativeClients *client_set, Py_ssize_t index, Native *client)
{
    Native **heap = client_set->heap;
    for (; index > 0 && heap[(index - 1) / 2]->due_at > client->due_at; index = (index - 1) / 2)
        put_in_heap(client_set, index, heap[(index - 1) / 2]);
    for (Py_ssize_t child; (child = 2 * index + 1) < client_set->count; index = child) {
        /* Choose the child with the earlier deadline. */
        child += child + 1 < client_set->count && heap[child + 1]->due_at < heap[child]->due_at;
        if (heap[child]->due_at >= client->due_at)
            break;
        put_in_heap(client_set, index, heap[child]);
    }
    put_in_heap(client_set, index, client);
}

/* Makes sure that the timer wheel of the reactor (Python's event loop) checks this set by `due_at`.
 * The later check is cancelled, as it could stay in the wheel for the whole of `tunnel_idle`.
 */
static int
schedule_by(NativeClients *client_set, double due_at)
{
    if (due_at >= client_set->scheduled_at)
        return 0;
    FastPath *self = client_set->fast_path;
    if (sync_reactor(self) < 0 ||
        discard_result(call_method(self->reactor, "reschedule", "Odd", client_set, due_at,
                                   client_set->scheduled_at)) < 0)
        return -1;
    client_set->scheduled_at = due_at;
    return 0;
}

int
move_native(Native *client, NativeClients *to, double due_at)
{
    if (to->count == to->capacity) {
        Native **heap = PyMem_Realloc(to->heap, (2 * to->capacity + 16) * sizeof(*heap));
        if (heap == NULL)
            return discard_result(PyErr_NoMemory());
        to->heap = heap;
        to->capacity = 2 * to->capacity + 16;
    }
    if (schedule_by(to, due_at) < 0)
        return -1;
    /* Take the new set's reference before the old set drops its own. */
    Py_INCREF(client);
    release_native(client);
    client->client_set = (NativeClients *)Py_NewRef(to);
    client->due_at = due_at;
    sift(to, to->count++, client);
    return 0;
}

Native *
new_native(NativeClients *client_set, const NativeKind *kind, double due_at)
{
    Native *client = PyObject_Calloc(1, kind->size_bytes);
    if (PyObject_Init((PyObject *)client, &Native_Type) == NULL)
        return NULL;
    client->kind = kind;
    client->began_at = client_set->fast_path->now_s;
    int failed = move_native(client, client_set, due_at) < 0;
    Py_DECREF(client); /* The set has its own reference. */
    return failed ? NULL : client;
}

void
release_native(Native *client)
{
    NativeClients *client_set = client->client_set;
    if (client_set == NULL)
        return;
    assert(client_set->heap[client->heap_index] == client);
    /* The last client of the heap fills the gap. */
    Native *last = client_set->heap[--client_set->count];
    if (last != client)
        sift(client_set, client->heap_index, last);
    Py_CLEAR(client->client_set);
    Py_DECREF(client);
}

int
set_native_deadline(Native *client, double due_at)
{
    client->due_at = due_at;
    sift(client->client_set, client->heap_index, client);
    return schedule_by(client->client_set, due_at);
}

/* The reactor ---------------------------------------------------------------------------------- */

int
set_event_handler(FastPath *self, Native *client, int fd)
{
    PyObject *key = PyLong_FromLong(fd);
    int result = key == NULL ? -1 : PyDict_SetItem(self->handlers, key, (PyObject *)client);
    Py_XDECREF(key);
    return result;
}

int
watch_native(FastPath *self, Native *client, int fd, uint32_t interest)
{
    PyObject *key = PyLong_FromLong(fd);
    if (key == NULL)
        return -1;
    struct epoll_event event = {interest & EPOLLIN ? interest | EPOLLRDHUP : interest, {.u64 = 0}};
    event.data.fd = fd;
    int operation = PyDict_GetItem(self->handlers, key) == NULL ? EPOLL_CTL_ADD : EPOLL_CTL_MOD;
    int failed = epoll_ctl(self->epoll_fd, operation, fd, &event) < 0;
    if (failed)
        PyErr_SetFromErrno(PyExc_OSError);
    /* If the current epoll batch has events left, those for `fd` may be stale. An entry of False,
     * an empty event mask, in `changed` makes the loop skip them.
     */
    failed = failed || PyDict_SetItem(self->handlers, key, (PyObject *)client) < 0 ||
             (self->next_event_index < self->event_count &&
              PyDict_SetItem(self->changed, key, Py_False) < 0);
    Py_DECREF(key);
    return failed ? -1 : 0;
}

int
unwatch(FastPath *self, int fd)
{
    PyObject *key = PyLong_FromLong(fd);
    if (key == NULL)
        return -1;
    int result = 0;
    if (PyDict_GetItem(self->handlers, key) != NULL) {
        /* `close` alone would not do while a child process has a copy of the descriptor. */
        epoll_ctl(self->epoll_fd, EPOLL_CTL_DEL, fd, NULL);
        result = PyDict_DelItem(self->handlers, key);
    }
    Py_DECREF(key);
    return result;
}

int
copy_reactor_time(FastPath *self)
{
    PyObject *now = get_attribute(self->reactor, "now");
    if (now == NULL)
        return -1;
    if (PyFloat_AsDouble(now) > self->now_s) {
        self->now_s = PyFloat_AsDouble(now);
        Py_SETREF(self->now, Py_NewRef(now));
    }
    return discard_result(now);
}

int
report_failure(PyObject *subject)
{
    /* Python's `abort_after_bug` logs the exception as a bug, and calls `subject.abort()`. It
     * expects to be called in an `except` block, so turn the raised exception into the one that is
     * being handled.
     */
    PyObject *error_type, *error, *traceback, *outer_error = PyErr_GetHandledException();
    PyErr_Fetch(&error_type, &error, &traceback);
    PyErr_NormalizeException(&error_type, &error, &traceback);
    if (traceback != NULL)
        PyException_SetTraceback(error, traceback);
    PyErr_SetExcInfo(error_type, error, traceback);
    int result = discard_result(PyObject_CallOneArg(abort_after_bug_OBJECT, subject));
    PyErr_SetHandledException(outer_error);
    Py_XDECREF(outer_error);
    return result;
}

int
fail_after_release(FastPath *self, Native *client, int (*clean_up)(FastPath *, Native *))
{
    PyObject *error_type, *error, *traceback;
    PyErr_Fetch(&error_type, &error, &traceback);
    clean_up(self, client);
    PyErr_Restore(error_type, error, traceback);
    return -1;
}

/* One client, as Python sees it ---------------------------------------------------------------- */

/* Calls one of the callbacks of `client` for Python, unless the client has left its set. */
static PyObject *
act_on_native(Native *client, int (*callback)(FastPath *, Native *))
{
    FastPath *self = client->client_set == NULL ? NULL : client->client_set->fast_path;
    if (self != NULL && (copy_reactor_time(self) < 0 || callback(self, client) < 0))
        return NULL;
    Py_RETURN_NONE;
}

/* Hands the client off to Python, and returns the object that has taken over, or None. */
static PyObject *
Native_to_python(Native *client, PyObject *Py_UNUSED(nothing))
{
    if (discard_result(act_on_native(client, client->kind->to_python)) < 0 &&
        report_failure((PyObject *)client) < 0)
        return NULL;
    return Py_NewRef(or_none(client->python_object));
}

static PyObject *
Native_abort(Native *client, PyObject *Py_UNUSED(nothing))
{
    return act_on_native(client, client->kind->abort);
}

static void
Native_dealloc(Native *client)
{
    assert(client->client_set == NULL);
    client->kind->clear(client);
    Py_CLEAR(client->python_object);
    PyObject_Free(client);
}

static PyMethodDef Native_methods[] = {
    {"to_python", (PyCFunction)Native_to_python, METH_NOARGS, NULL},
    {"abort", (PyCFunction)Native_abort, METH_NOARGS, NULL},
    {NULL, NULL, 0, NULL},
};

static PyMemberDef Native_members[] = {
    {"began_at", T_DOUBLE, offsetof(Native, began_at), READONLY, NULL},
    {NULL, 0, 0, 0, NULL},
};

PyTypeObject Native_Type = {
    /* The log of an internal error shows this name as its `kind`, so it must not change. */
    PyVarObject_HEAD_INIT(NULL, 0).tp_name = "meshlb.proxy._fast_path.Owned",
    .tp_basicsize = sizeof(Native),
    .tp_dealloc = (destructor)Native_dealloc,
    .tp_methods = Native_methods,
    .tp_members = Native_members,
};

/* A set of clients ----------------------------------------------------------------------------- */

PyObject *
make_native_clients(FastPath *self, PyObject *Py_UNUSED(nothing))
{
    NativeClients *client_set = (NativeClients *)PyType_GenericAlloc(&NativeClients_Type, 0);
    if (client_set != NULL) {
        client_set->fast_path = (FastPath *)Py_NewRef(self);
        client_set->scheduled_at = Py_HUGE_VAL;
    }
    return (PyObject *)client_set;
}

/* Gives up the planned check of an empty set, and returns its time; infinity if there is none. */
PyObject *
take_check(FastPath *Py_UNUSED(self), PyObject *clients)
{
    if (!Py_IS_TYPE(clients, &NativeClients_Type))
        return PyErr_Format(PyExc_TypeError, "expected a set from native_clients()");
    NativeClients *client_set = (NativeClients *)clients;
    PyObject *at = PyFloat_FromDouble(client_set->count ? Py_HUGE_VAL : client_set->scheduled_at);
    if (at != NULL && client_set->count == 0)
        client_set->scheduled_at = Py_HUGE_VAL;
    return at;
}

/* Checks the clients whose deadlines have passed; the reactor's timer wheel calls this. Returns the
 * time of the next check, or None if the wheel need not schedule one.
 */
static PyObject *
NativeClients_check_deadline(NativeClients *client_set, PyObject *now_object)
{
    FastPath *self = client_set->fast_path;
    double now = PyFloat_AsDouble(now_object);
    if (PyErr_Occurred())
        return NULL;
    /* Ignore a stale timer, which an earlier one has replaced. */
    if (now + TICK_S < client_set->scheduled_at)
        Py_RETURN_NONE;

    for (long checks_left = CHECKS_MAX; client_set->count && client_set->heap[0]->due_at <= now;
         checks_left--) {
        if (!checks_left) /* Let a batch of events run, and continue right after it. */
            return call_method(self->reactor, "schedule_exactly", "Od", client_set, now + 1e-6);
        Native *client = (Native *)Py_NewRef(client_set->heap[0]);
        const NativeKind *kind = client->kind;
        int result = kind->on_deadline ? kind->on_deadline(self, client, now)
                                       : kind->to_python(self, client);
        int failed = result < 0 && report_failure((PyObject *)client) < 0;
        Py_DECREF(client);
        if (failed)
            return NULL;
    }

    client_set->scheduled_at = client_set->count ? client_set->heap[0]->due_at : Py_HUGE_VAL;
    return isinf(client_set->scheduled_at) ? Py_NewRef(Py_None)
                                           : PyFloat_FromDouble(client_set->scheduled_at);
}

static Py_ssize_t
NativeClients_length(NativeClients *client_set)
{
    return client_set->count;
}

static PyObject *
NativeClients_item(NativeClients *client_set, Py_ssize_t index)
{
    if (index < 0 || index >= client_set->count)
        return PyErr_Format(PyExc_IndexError, "there are only %zd clients", client_set->count);
    return Py_NewRef(client_set->heap[index]);
}

static int
NativeClients_traverse(NativeClients *client_set, visitproc visit, void *arg)
{
    Py_VISIT(client_set->fast_path);
    return 0;
}

static void
NativeClients_dealloc(NativeClients *client_set)
{
    assert(client_set->count == 0); /* Each client has a reference to its set. */
    PyObject_GC_UnTrack(client_set);
    PyMem_Free(client_set->heap);
    Py_CLEAR(client_set->fast_path);
    PyObject_GC_Del(client_set);
}

static PyMethodDef NativeClients_methods[] = {
    {"check_deadline", (PyCFunction)NativeClients_check_deadline, METH_O, NULL},
    {NULL, NULL, 0, NULL},
};

PyTypeObject NativeClients_Type = {
    PyVarObject_HEAD_INIT(NULL, 0).tp_name = "meshlb.proxy._fast_path.NativeClients",
    .tp_basicsize = sizeof(NativeClients),
    .tp_flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_HAVE_GC,
    .tp_dealloc = (destructor)NativeClients_dealloc,
    .tp_traverse = (traverseproc)NativeClients_traverse,
    .tp_as_sequence = &(PySequenceMethods){.sq_length = (lenfunc)NativeClients_length,
                                           .sq_item = (ssizeargfunc)NativeClients_item},
    .tp_methods = NativeClients_methods,
};
