/* The clients that the C code owns: each is a small struct, for which Python has no objects.
 *
 * A struct has a reference count, and stands in the reactor's table in place of a handler. So the
 * reactor's rules for batches and failures apply to it. When Python has to decide something about a
 * client, it makes its objects from the struct, and keeps the client; see decision 76.
 *
 * Functions that return an int return -1 with an exception, unless they say otherwise.
 */

#pragma once

#include "../in_flight.h"

typedef struct Native Native;

/* What differs between protocols. The caller holds a reference to `client` during each call. */
typedef struct {
    size_t size_bytes; /* The size of the struct, which begins with a `Native`. */
    /* Handles an event of a descriptor that `watch_native` has registered. */
    int (*on_event)(FastPath *self, Native *client, int fd, uint32_t mask);
    /* Checks the time-outs as of `now`. It has to call `check_native_at` with a later time, unless
     * it releases the client. NULL: Python gets the client, and checks them. */
    int (*on_due)(FastPath *self, Native *client, double now);
    /* Calls `release_native`, and has Python make its objects, which register the descriptors
     * again. */
    int (*to_python)(FastPath *self, Native *client);
    /* Closes the descriptors and calls `release_native`, after an internal error or at the very
     * end. */
    int (*abort)(FastPath *self, Native *client);
    /* Releases references and memory when the struct is freed. */
    void (*clear)(Native *client);
} NativeKind;

/* The connections or flows of one listener, or the tunnels of a plan; see `net/native_clients.py`.
 */
typedef struct {
    PyObject_HEAD
    FastPath *fast_path;
    Native **heap; /* All clients, as a binary heap by `due_at`. */
    Py_ssize_t count, room;
    double scheduled_at; /* When the reactor's timer wheel calls next. */
} NativeClients;

struct Native {
    PyObject_HEAD
    const NativeKind *kind;
    NativeClients *among; /* NULL once it is released: test this after each call of Python. */
    PyObject *successor;  /* What `to_python` has made, if Python asks for that; or NULL. */
    double began_at, due_at;
    Py_ssize_t place; /* Its index in the heap. */
};

extern PyTypeObject Native_Type, NativeClients_Type;

/* Returns a zeroed struct, whose only reference `among` has; NULL with an exception. */
Native *new_native(NativeClients *among, const NativeKind *kind, double due_at);

/* Takes `client` out of its set, which drops that reference. Its descriptors stay as they are. */
void release_native(Native *client);

/* Moves `client` to another set. */
int move_native(Native *client, NativeClients *to, double due_at);

/* Sets the time of the next `on_due`. Progress should only note its time, and not call this. */
int check_native_at(Native *client, double due_at);

/* Does as `Reactor.register`; `interest` has EPOLLIN, EPOLLOUT, both or neither. */
int watch_native(FastPath *self, Native *client, int fd, uint32_t interest);

/* Does as `Reactor.hand_over`, which takes no system call. */
int take_events(FastPath *self, Native *client, int fd);

/* Does as `Reactor.unregister`. */
int unwatch(FastPath *self, int fd);

/* Brings the time of `self` up to the reactor's, at the start of a call from Python. */
int follow_reactor(FastPath *self);

/* Logs and clears the current exception, and aborts `subject`, by `abort_after_bug`. */
int report_failure(PyObject *subject);

/* Calls `clean_up` after an exception, which it keeps, and returns -1. A client that has been
 * released needs this, because its `abort` does nothing any more. */
int fail_after_release(FastPath *self, Native *client, int (*clean_up)(FastPath *, Native *));

/* `FastPath.native_clients`; see `net/reactor.py`. */
PyObject *make_native_clients(FastPath *self, PyObject *nothing);
