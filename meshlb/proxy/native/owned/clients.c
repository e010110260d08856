#include "clients.h"

#include <structmember.h>

/* The heap ------------------------------------------------------------------------------------- */

static void
put_in_heap(OwnedClients *among, Py_ssize_t place, Owned *client)
{
    among->heap[place] = client;
    client->place = place;
}

/* Puts `client` where its time belongs, beginning at the vacant `place`. */
static void
sift(OwnedClients *among, Py_ssize_t place, Owned *client)
{
    Owned **heap = among->heap;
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
schedule_by(OwnedClients *among, double due_at)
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
move_owned(Owned *client, OwnedClients *to, double due_at)
{
    if (to->count == to->room) {
        Owned **heap = PyMem_Realloc(to->heap, (2 * to->room + 16) * sizeof(*heap));
        if (heap == NULL)
            return succeeded(PyErr_NoMemory());
        to->heap = heap;
        to->room = 2 * to->room + 16;
    }
    if (schedule_by(to, due_at) < 0)
        return -1;
    Py_INCREF(client);
    disown(client);
    client->among = (OwnedClients *)Py_NewRef(to);
    client->due_at = due_at;
    sift(to, to->count++, client);
    return 0;
}

Owned *
own(OwnedClients *among, const OwnedKind *kind, double due_at)
{
    Owned *client = PyObject_Calloc(1, kind->size_bytes);
    if (PyObject_Init((PyObject *)client, &Owned_Type) == NULL)
        return NULL;
    client->kind = kind;
    client->began_at = among->fast_path->now_s;
    int failed = move_owned(client, among, due_at) < 0;
    Py_DECREF(client);
    return failed ? NULL : client;
}

void
disown(Owned *client)
{
    OwnedClients *among = client->among;
    if (among == NULL)
        return;
    assert(among->heap[client->place] == client);
    Owned *last = among->heap[--among->count];
    if (last != client)
        sift(among, client->place, last);
    Py_CLEAR(client->among);
    Py_DECREF(client);
}

int
check_owned_at(Owned *client, double due_at)
{
    client->due_at = due_at;
    sift(client->among, client->place, client);
    return schedule_by(client->among, due_at);
}

/* The reactor ---------------------------------------------------------------------------------- */

int
take_events(FastPath *self, Owned *client, int fd)
{
    PyObject *key = PyLong_FromLong(fd);
    int result = key == NULL ? -1 : PyDict_SetItem(self->handlers, key, (PyObject *)client);
    Py_XDECREF(key);
    return result;
}

int
watch_owned(FastPath *self, Owned *client, int fd, uint32_t interest)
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
    int result = succeeded(PyObject_CallOneArg(end_failed_OBJECT, subject));
    PyErr_SetHandledException(outer);
    Py_XDECREF(outer);
    return result;
}

int
fail_disowned(FastPath *self, Owned *client, int (*clean_up)(FastPath *, Owned *))
{
    PyObject *kind, *error, *traceback;
    PyErr_Fetch(&kind, &error, &traceback);
    clean_up(self, client);
    PyErr_Restore(kind, error, traceback);
    return -1;
}

/* One client, as Python sees it ---------------------------------------------------------------- */

static PyObject *
act_on_owned(Owned *client, int (*act)(FastPath *, Owned *))
{
    FastPath *self = client->among == NULL ? NULL : client->among->fast_path;
    if (self != NULL && (follow_reactor(self) < 0 || act(self, client) < 0))
        return NULL;
    Py_RETURN_NONE;
}

static PyObject *
Owned_to_python(Owned *client, PyObject *Py_UNUSED(nothing))
{
    if (succeeded(act_on_owned(client, client->kind->to_python)) < 0 &&
        report_failure((PyObject *)client) < 0)
        return NULL;
    return Py_NewRef(or_none(client->successor));
}

static PyObject *
Owned_abort(Owned *client, PyObject *Py_UNUSED(nothing))
{
    return act_on_owned(client, client->kind->abort);
}

static void
Owned_dealloc(Owned *client)
{
    assert(client->among == NULL);
    client->kind->clear(client);
    Py_CLEAR(client->successor);
    PyObject_Free(client);
}

static PyMethodDef Owned_methods[] = {
    {"to_python", (PyCFunction)Owned_to_python, METH_NOARGS, NULL},
    {"abort", (PyCFunction)Owned_abort, METH_NOARGS, NULL},
    {NULL, NULL, 0, NULL},
};

static PyMemberDef Owned_members[] = {
    {"began_at", T_DOUBLE, offsetof(Owned, began_at), READONLY, NULL},
    {NULL, 0, 0, 0, NULL},
};

PyTypeObject Owned_Type = {
    PyVarObject_HEAD_INIT(NULL, 0).tp_name = "meshlb.proxy._fast_path.Owned",
    .tp_basicsize = sizeof(Owned),
    .tp_dealloc = (destructor)Owned_dealloc,
    .tp_methods = Owned_methods,
    .tp_members = Owned_members,
};

/* A set of clients ----------------------------------------------------------------------------- */

PyObject *
make_owned_clients(FastPath *self, PyObject *Py_UNUSED(nothing))
{
    OwnedClients *among = (OwnedClients *)PyType_GenericAlloc(&OwnedClients_Type, 0);
    if (among != NULL) {
        among->fast_path = (FastPath *)Py_NewRef(self);
        among->scheduled_at = Py_HUGE_VAL;
    }
    return (PyObject *)among;
}

static PyObject *
OwnedClients_check_deadline(OwnedClients *among, PyObject *time)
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
        Owned *client = (Owned *)Py_NewRef(among->heap[0]);
        const OwnedKind *kind = client->kind;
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
OwnedClients_length(OwnedClients *among)
{
    return among->count;
}

static PyObject *
OwnedClients_item(OwnedClients *among, Py_ssize_t place)
{
    if (place < 0 || place >= among->count)
        return PyErr_Format(PyExc_IndexError, "there are only %zd clients", among->count);
    return Py_NewRef(among->heap[place]);
}

static int
OwnedClients_traverse(OwnedClients *among, visitproc visit, void *arg)
{
    Py_VISIT(among->fast_path);
    return 0;
}

static void
OwnedClients_dealloc(OwnedClients *among)
{
    assert(among->count == 0); /* Each client has a reference to its set. */
    PyObject_GC_UnTrack(among);
    PyMem_Free(among->heap);
    Py_CLEAR(among->fast_path);
    PyObject_GC_Del(among);
}

static PyMethodDef OwnedClients_methods[] = {
    {"check_deadline", (PyCFunction)OwnedClients_check_deadline, METH_O, NULL},
    {NULL, NULL, 0, NULL},
};

PyTypeObject OwnedClients_Type = {
    PyVarObject_HEAD_INIT(NULL, 0).tp_name = "meshlb.proxy._fast_path.OwnedClients",
    .tp_basicsize = sizeof(OwnedClients),
    .tp_flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_HAVE_GC,
    .tp_dealloc = (destructor)OwnedClients_dealloc,
    .tp_traverse = (traverseproc)OwnedClients_traverse,
    .tp_as_sequence = &(PySequenceMethods){.sq_length = (lenfunc)OwnedClients_length,
                                           .sq_item = (ssizeargfunc)OwnedClients_item},
    .tp_methods = OwnedClients_methods,
};
