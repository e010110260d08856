/* Native clients: the connections, tunnels and UDP flows that C serves as small structs, because
 * making Python's objects for a short connection costs as much as its system calls.
 *
 * Such a struct is reference-counted, and is registered with the reactor (Python's event loop) in
 * place of an event handler. So the reactor's rules for batches of events and for failures apply to
 * it. When Python has to decide something about a client, it builds its objects from the struct,
 * and serves the client from then on. See
 * `docs/adr/0076-c-owns-a-connection-until-python-must-decide.md`.
 *
 * Unless they say otherwise, functions that return an int return 0, or -1 with an exception set.
 */

#pragma once

#include "../in_flight.h"

typedef struct Native Native;

/* The callbacks of one kind of native client, such as a tunnel. The caller holds a reference to
 * `client` during each call. */
typedef struct {
    size_t size_bytes; /* The size of the struct, which begins with a `Native`. */
    /* Handles an epoll event of a descriptor that `watch_native` has registered. */
    int (*on_event)(FastPath *self, Native *client, int fd, uint32_t mask);
    /* Checks the time-outs as of `now`. It has to call `set_native_deadline` with a later time,
     * unless it releases the client. If this is NULL, `to_python` is called at the deadline
     * instead.
     */
    int (*on_deadline)(FastPath *self, Native *client, double now);
    /* Hands the client off: calls `release_native`, and has Python make its objects, which register
     * the descriptors again. */
    int (*to_python)(FastPath *self, Native *client);
    /* Closes the descriptors and calls `release_native`, as after an internal error or at the end
     * of a shutdown. */
    int (*abort)(FastPath *self, Native *client);
    /* Releases references and memory when the struct is freed. */
    void (*clear)(Native *client);
} NativeKind;

/* A set of native clients, such as those of one listener. It has a single entry in the reactor's
 * timer wheel, for its earliest deadline. Python sees a sequence; see `net/native_clients.py`.
 */
typedef struct {
    PyObject_HEAD
    FastPath *fast_path;
    Native **heap; /* All clients, as a binary min-heap by `due_at`. */
    Py_ssize_t count, capacity;
    double scheduled_at; /* When the timer wheel next calls `check_deadline`. */
} NativeClients;

/* The part with which the struct of every native client begins. */
struct Native {
    PyObject_HEAD
    const NativeKind *kind;
    /* The set that has this client; NULL once the client is closed or handed off. Any call of
     * Python may cause that, so test this afterwards. */
    NativeClients *client_set;
    /* The object that has taken over, for the kinds that keep it; or NULL. */
    PyObject *python_object;
    double began_at;
    double due_at;         /* When its time-outs are next checked. */
    Py_ssize_t heap_index; /* Its index in the set's heap. */
};

extern PyTypeObject Native_Type, NativeClients_Type;

/* Returns a new, zeroed client in the set `client_set`, which holds the only reference to it; or
 * NULL with an exception set.
 */
Native *new_native(NativeClients *client_set, const NativeKind *kind, double due_at);

/* Removes `client` from its set, which drops its reference. The descriptors stay open. */
void release_native(Native *client);

/* Moves `client` to the set `to`, with a new deadline. */
int move_native(Native *client, NativeClients *to, double due_at);

/* Sets when the client's time-outs are next checked. Do not call this for each read or write: only
 * record the time of that progress, and compute the next deadline in the check.
 */
int set_native_deadline(Native *client, double due_at);

/* Registers `fd` with the reactor, with `client` as its handler, like `Reactor.register`.
 * `interest` has EPOLLIN, EPOLLOUT, both or neither; errors and hang-ups are reported in any case.
 */
int watch_native(FastPath *self, Native *client, int fd, uint32_t interest);

/* Makes `client` the handler of `fd`, which is already registered, like `Reactor.hand_over`. This
 * needs no system call.
 */
int set_event_handler(FastPath *self, Native *client, int fd);

/* Removes `fd` from epoll and from the reactor if it is registered, like `Reactor.unregister`. */
int unwatch(FastPath *self, int fd);

/* Advances the time of `self` to the reactor's. Call this at the start of a call from Python. */
int copy_reactor_time(FastPath *self);

/* Logs the current exception as a bug, clears it, and calls `subject.abort()`, all through Python's
 * `abort_after_bug`.
 */
int report_failure(PyObject *subject);

/* Calls `clean_up` while preserving the current exception, and returns -1. A client that has left
 * its set needs this, because its `abort` method does nothing any more.
 */
int fail_after_release(FastPath *self, Native *client, int (*clean_up)(FastPath *, Native *));

/* The method `FastPath.native_clients`, which returns an empty set; see `net/reactor.py`. */
PyObject *make_native_clients(FastPath *self, PyObject *nothing);

/* The method `FastPath.take_check`; see `net/reactor.py`. */
PyObject *take_check(FastPath *self, PyObject *clients);
