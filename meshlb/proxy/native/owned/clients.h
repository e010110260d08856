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

typedef struct Owned Owned;

/* What differs between protocols. The caller holds a reference to `client` during each call. */
typedef struct {
    size_t size_bytes; /* The size of the struct, which begins with an `Owned`. */
    /* Handles an event of a descriptor that `watch_owned` has registered. */
    int (*on_event)(FastPath *self, Owned *client, int fd, uint32_t mask);
    /* Checks the time-outs as of `now`. It has to call `check_owned_at` with a later time, unless
     * it disowns the client. NULL: Python gets the client, and checks them. */
    int (*on_due)(FastPath *self, Owned *client, double now);
    /* Calls `disown`, and has Python make its objects, which register the descriptors again. */
    int (*to_python)(FastPath *self, Owned *client);
    /* Closes the descriptors and calls `disown`, after an internal error or at the very end. */
    int (*abort)(FastPath *self, Owned *client);
    /* Releases references and memory when the struct is freed. */
    void (*clear)(Owned *client);
} OwnedKind;

/* The connections or flows of one listener, or the tunnels of a plan; see `net/owned_clients.py`.
 */
typedef struct {
    PyObject_HEAD
    FastPath *fast_path;
    Owned **heap; /* All clients, as a binary heap by `due_at`. */
    Py_ssize_t count, room;
    double scheduled_at; /* When the reactor's timer wheel calls next. */
} OwnedClients;

struct Owned {
    PyObject_HEAD
    const OwnedKind *kind;
    OwnedClients *among; /* NULL once it is disowned: test this after each call of Python. */
    PyObject *successor; /* What `to_python` has made, if Python asks for that; or NULL. */
    double began_at, due_at;
    Py_ssize_t place; /* Its index in the heap. */
};

extern PyTypeObject Owned_Type, OwnedClients_Type;

/* Returns a zeroed struct, whose only reference `among` has; NULL with an exception. */
Owned *own(OwnedClients *among, const OwnedKind *kind, double due_at);

/* Takes `client` out of its set, which drops that reference. Its descriptors stay as they are. */
void disown(Owned *client);

/* Moves `client` to another set. */
int move_owned(Owned *client, OwnedClients *to, double due_at);

/* Sets the time of the next `on_due`. Progress should only note its time, and not call this. */
int check_owned_at(Owned *client, double due_at);

/* Does as `Reactor.register`; `interest` has EPOLLIN, EPOLLOUT, both or neither. */
int watch_owned(FastPath *self, Owned *client, int fd, uint32_t interest);

/* Does as `Reactor.hand_over`, which takes no system call. */
int take_events(FastPath *self, Owned *client, int fd);

/* Does as `Reactor.unregister`. */
int unwatch(FastPath *self, int fd);

/* Brings the time of `self` up to the reactor's, at the start of a call from Python. */
int follow_reactor(FastPath *self);

/* Logs and clears the current exception, and aborts `subject`, by `end_failed`. */
int report_failure(PyObject *subject);

/* Calls `clean_up` after an exception, which it keeps, and returns -1. A client that has been
 * disowned needs this, because its `abort` does nothing any more. */
int fail_disowned(FastPath *self, Owned *client, int (*clean_up)(FastPath *, Owned *));

/* `FastPath.owned_clients`; see `net/reactor.py`. */
PyObject *make_owned_clients(FastPath *self, PyObject *nothing);
