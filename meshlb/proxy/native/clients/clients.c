#include "clients.h"

#include <structmember.h>

/* The heap ------------------------------------------------------------------------------------- */

static void
put_in_heap(NativeClients *among, Py_ssize_t place, Native *client)
{
    among->heap[place] = client;
    client->place = place;
}

/* Puts `client` where its time belongs, beginning at the vacant `place`. */
static void
sift(NativeClients *among, Py_ssize_t place, Native *client)
{
    Native **heap = among->heap;
    for (; place > 0 && heap[(place - 1) / 2]->due_at > client->due_at; place = (place - 1) / 2)
        put_in_heap(among, place, heap[(place - 1) / 2]);
    for (Py_ssize_t child; (child = 2 * place + 1) < among->count; place = child) {
        child += child + 1 < among->count && heap[child + 1]->due_at < heap[child]->due_at;
        if (heap[child]->due_at >= client->due_at)
            break;
        put_in_heap(among, place, heap[child]);
    }
    put_in_heap(among, place, client);
}

/* Makes sure that the reactor's timer wheel calls by `due_at`. */
static int
schedule_by(NativeClients *among, double due_at)
{
    if (due_at >= among->scheduled_at)
        return 0;
    FastPath *self = among->fast_path;
    if (sync_reactor(self) < 0 ||
        succeeded(call_method(self->reactor, "schedule", "Od", among, due_at)) < 0)
        return -1;
    among->scheduled_at = due_at;
    return 0;
}

int
move_native(Native *client, NativeClients *to, double due_at)
{
    if (to->count == to->room) {
        Native **heap = PyMem_Realloc(to->heap, (2 * to->room + 16) * sizeof(*heap));
        if (heap == NULL)
            return succeeded(PyErr_NoMemory());
        to->heap = heap;
        to->room = 2 * to->room + 16;
    }
    if (schedule_by(to, due_at) < 0)
        return -1;
    Py_INCREF(client);
    release_native(client);
    client->among = (NativeClients *)Py_NewRef(to);
    client->due_at = due_at;
    sift(to, to->count++, client);
    return 0;
}

Native *
new_native(NativeClients *among, const NativeKind *kind, double due_at)
{
    Native *client = PyObject_Calloc(1, kind->size_bytes);
    if (PyObject_Init((PyObject *)client, &Native_Type) == NULL)
        return NULL;
    client->kind = kind;
    client->began_at = among->fast_path->now_s;
    int failed = move_native(client, among, due_at) < 0;
    Py_DECREF(client);
    return failed ? NULL : client;
}

void
release_native(Native *client)
{
    NativeClients *among = client->among;
    if (among == NULL)
        return;
    assert(among->heap[client->place] == client);
    Native *last = among->heap[--among->count];
    if (last != client)
        sift(among, client->place, last);
    Py_CLEAR(client->among);
    Py_DECREF(client);
}

int
check_native_at(Native *client, double due_at)
{
    client->due_at = due_at;
    sift(client->among, client->place, client);
    return schedule_by(client->among, due_at);
}

/* The reactor ---------------------------------------------------------------------------------- */

int
take_events(FastPath *self, Native *client, int fd)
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
    int change = PyDict_GetItem(self->handlers, key) == NULL ? EPOLL_CTL_ADD : EPOLL_CTL_MOD;
    int failed = epoll_ctl(self->epoll_fd, change, fd, &event) < 0;
    if (failed)
        PyErr_SetFromErrno(PyExc_OSError);
    failed = failed || PyDict_SetItem(self->handlers, key, (PyObject *)client) < 0 ||
             (self->next < self->ready && PyDict_SetItem(self->changed, key, Py_False) < 0);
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
follow_reactor(FastPath *self)
{
    PyObject *now = get_attribute(self->reactor, "now");
    if (now == NULL)
        return -1;
    if (PyFloat_AsDouble(now) > self->now_s) {
        self->now_s = PyFloat_AsDouble(now);
        Py_SETREF(self->now, Py_NewRef(now));
    }
    return succeeded(now);
}

int
report_failure(PyObject *subject)
{
    PyObject *kind, *error, *traceback, *outer = PyErr_GetHandledException();
    PyErr_Fetch(&kind, &error, &traceback);
    PyErr_NormalizeException(&kind, &error, &traceback);
    if (traceback != NULL)
        PyException_SetTraceback(error, traceback);
    PyErr_SetExcInfo(kind, error, traceback);
    int result = succeeded(PyObject_CallOneArg(abort_after_bug_OBJECT, subject));
    PyErr_SetHandledException(outer);
    Py_XDECREF(outer);
    return result;
}

int
fail_after_release(FastPath *self, Native *client, int (*clean_up)(FastPath *, Native *))
{
    PyObject *kind, *error, *traceback;
    PyErr_Fetch(&kind, &error, &traceback);
    clean_up(self, client);
    PyErr_Restore(kind, error, traceback);
    return -1;
}

/* One client, as Python sees it ---------------------------------------------------------------- */

static PyObject *
act_on_native(Native *client, int (*act)(FastPath *, Native *))
{
    FastPath *self = client->among == NULL ? NULL : client->among->fast_path;
    if (self != NULL && (follow_reactor(self) < 0 || act(self, client) < 0))
        return NULL;
    Py_RETURN_NONE;
}

static PyObject *
Native_to_python(Native *client, PyObject *Py_UNUSED(nothing))
{
    if (succeeded(act_on_native(client, client->kind->to_python)) < 0 &&
        report_failure((PyObject *)client) < 0)
        return NULL;
    return Py_NewRef(or_none(client->successor));
}

static PyObject *
Native_abort(Native *client, PyObject *Py_UNUSED(nothing))
{
    return act_on_native(client, client->kind->abort);
}

static void
Native_dealloc(Native *client)
{
    assert(client->among == NULL);
    client->kind->clear(client);
    Py_CLEAR(client->successor);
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
    /* The name is the `kind` in the log of an internal error, so it stays as released. */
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
    NativeClients *among = (NativeClients *)PyType_GenericAlloc(&NativeClients_Type, 0);
    if (among != NULL) {
        among->fast_path = (FastPath *)Py_NewRef(self);
        among->scheduled_at = Py_HUGE_VAL;
    }
    return (PyObject *)among;
}

static PyObject *
NativeClients_check_deadline(NativeClients *among, PyObject *time)
{
    FastPath *self = among->fast_path;
    double now = PyFloat_AsDouble(time);
    if (PyErr_Occurred())
        return NULL;
    if (now + TICK_S < among->scheduled_at) /* An earlier check has replaced this one. */
        Py_RETURN_NONE;
    for (long left = ASKED_MAX; among->count && among->heap[0]->due_at <= now; left--) {
        if (!left) /* The others follow after the next batch. */
            return call_method(self->reactor, "schedule_exactly", "Od", among, now + 1e-6);
        Native *client = (Native *)Py_NewRef(among->heap[0]);
        const NativeKind *kind = client->kind;
        int done = kind->on_due ? kind->on_due(self, client, now) : kind->to_python(self, client);
        int failed = done < 0 && report_failure((PyObject *)client) < 0;
        Py_DECREF(client);
        if (failed)
            return NULL;
    }
    among->scheduled_at = among->count ? among->heap[0]->due_at : Py_HUGE_VAL;
    return isinf(among->scheduled_at) ? Py_NewRef(Py_None)
                                      : PyFloat_FromDouble(among->scheduled_at);
}

static Py_ssize_t
NativeClients_length(NativeClients *among)
{
    return among->count;
}

static PyObject *
NativeClients_item(NativeClients *among, Py_ssize_t place)
{
    if (place < 0 || place >= among->count)
        return PyErr_Format(PyExc_IndexError, "there are only %zd clients", among->count);
    return Py_NewRef(among->heap[place]);
}

static int
NativeClients_traverse(NativeClients *among, visitproc visit, void *arg)
{
    Py_VISIT(among->fast_path);
    return 0;
}

static void
NativeClients_dealloc(NativeClients *among)
{
    assert(among->count == 0); /* Each client has a reference to its set. */
    PyObject_GC_UnTrack(among);
    PyMem_Free(among->heap);
    Py_CLEAR(among->fast_path);
    PyObject_GC_Del(among);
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
