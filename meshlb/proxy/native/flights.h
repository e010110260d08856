/* The state of the fast path in one reactor, and its flights: the exchanges that it carries. */

/* An exchange that is under way here. */
typedef struct Flight {
    PyObject *connection, *upstream, *session;
    double asked_at;
    unsigned long batch;
    int client_fd, upstream_fd;
    int is_last; /* Request on its connection. */
    int is_head;
    int is_answering; /* The head of the response has gone to the client. */
    double answered_at;
    Response response;
    size_t head_bytes, room_bytes;
    size_t body_bytes; /* Of the request, that have come. */
    Rest rest;         /* Of the request, that is to come. */
    char *head;
    struct Flight *next_free;
} Flight;

typedef struct {
    PyObject_HEAD
    int epoll_fd, ration_fd;
    PyObject *reactor, *clock, *handlers, *changed, *rationed;
    PyObject *now, *nothing, *forever, *failed;
    double now_s;
    unsigned long batch;
    int is_synced; /* The reactor knows the batch and its time: a handler has been called. */
    int ready, next, ends;
    Flight **flights; /* By descriptor, of the client and of the backend. */
    size_t room;
    Flight *free;
    struct epoll_event *events;
    char *in, *out;
    char *key; /* Of the session of a request. */
} FastPath;

/* Ends what is under way here, as far as this file is concerned. */
static void
end_flight(FastPath *self, Flight *flight)
{
    self->flights[flight->client_fd] = self->flights[flight->upstream_fd] = NULL;
    Py_CLEAR(flight->connection);
    Py_CLEAR(flight->upstream);
    Py_CLEAR(flight->session);
    flight->next_free = self->free;
    self->free = flight;
}

static int
make_room(FastPath *self, int fd)
{
    if ((size_t)fd < self->room)
        return 0;
    size_t room = (size_t)fd * 2 + 64;
    Flight **flights = PyMem_Realloc(self->flights, room * sizeof(*flights));
    if (flights == NULL)
        return -1;
    memset(flights + self->room, 0, (room - self->room) * sizeof(*flights));
    self->flights = flights;
    self->room = room;
    return 0;
}

/* Notes that an exchange is under way here; NULL where there is no memory. */
static Flight *
add_flight(FastPath *self, int client_fd, int upstream_fd, size_t head_bytes)
{
    if (make_room(self, client_fd) < 0 || make_room(self, upstream_fd) < 0)
        return NULL;
    Flight *flight = self->free;
    if (flight == NULL) {
        flight = PyMem_Calloc(1, sizeof(*flight));
        if (flight == NULL)
            return NULL;
    }
    else
        self->free = flight->next_free;
    if (flight->room_bytes < head_bytes) {
        char *head = PyMem_Realloc(flight->head, head_bytes);
        if (head == NULL) {
            flight->next_free = self->free;
            self->free = flight;
            return NULL;
        }
        flight->head = head;
        flight->room_bytes = head_bytes;
    }
    memcpy(flight->head, self->in, head_bytes);
    flight->head_bytes = head_bytes;
    flight->asked_at = self->now_s;
    flight->batch = self->batch;
    flight->client_fd = client_fd;
    flight->upstream_fd = upstream_fd;
    return flight;
}

/* Tells the reactor of the batch, before any code of Python runs; -1 with an exception. */
static int
sync_reactor(FastPath *self)
{
    if (self->is_synced)
        return 0;
    self->is_synced = 1;
    PyObject *batch = PyLong_FromUnsignedLong(self->batch);
    int result = batch == NULL || PyObject_SetAttrString(self->reactor, "batch", batch) < 0 ||
                         PyObject_SetAttrString(self->reactor, "now", self->now) < 0
                     ? -1
                     : 0;
    Py_XDECREF(batch);
    return result;
}

/* Calls a method that may ask the reactor for anything; -1 with an exception.
 *
 * A tuple stands for several arguments. */
static int
call(FastPath *self, PyObject *object, const char *method, PyObject *argument)
{
    if (sync_reactor(self) < 0)
        return -1;
    PyObject *done = argument == NULL ? PyObject_CallMethod(object, method, NULL)
                                      : PyObject_CallMethod(object, method, "O", argument);
    Py_XDECREF(done);
    return done == NULL ? -1 : 0;
}

/* Has Python go on with bytes that were read here. */
static int
pass_to_python(FastPath *self, PyObject *object, size_t size)
{
    PyObject *chunk = PyBytes_FromStringAndSize(self->in, size);
    if (chunk == NULL)
        return -1;
    int result = call(self, object, "received", chunk);
    Py_DECREF(chunk);
    return result;
}

/* For how long the backend keeps the connection idle after `response`. */
static double
idle_s_max(const Response *response)
{
    return response->idle_s ? response->idle_s - IDLE_MARGIN_S : Py_HUGE_VAL;
}

/* Ends what is under way here: Python goes on with it, and with what `unsent` has. That is for the
 * backend, or for the client once the response has begun. */
static int
resume_python_with(FastPath *self, Flight *flight, const char *unsent, size_t unsent_bytes)
{
    PyObject *connection = Py_NewRef(flight->connection), *begun = Py_NewRef(Py_None);
    const Response *response = &flight->response;
    if (flight->is_answering)
        Py_SETREF(begun, Py_BuildValue("(idnOndO)", response->status, flight->answered_at,
                                       (Py_ssize_t)response->body_bytes,
                                       response->rest.is_chunked ? Py_True : Py_False,
                                       (Py_ssize_t)response->rest.left_bytes, idle_s_max(response),
                                       response->closes ? Py_False : Py_True));
    PyObject *state =
        begun == NULL ? NULL
                      : Py_BuildValue("(y#nOOny#OOdkO)", flight->head, (Py_ssize_t)flight->head_bytes,
                                      (Py_ssize_t)flight->body_bytes,
                                      flight->rest.is_over ? Py_False : Py_True,
                                      flight->rest.is_chunked ? Py_True : Py_False,
                                      (Py_ssize_t)flight->rest.left_bytes, unsent, (Py_ssize_t)unsent_bytes, flight->upstream,
                                      flight->session, flight->asked_at, flight->batch, begun);
    PyObject *resume = state == NULL ? NULL : PyObject_GetAttrString(connection, "resume_exchange");
    PyObject *done = NULL;
    end_flight(self, flight);
    if (resume != NULL && sync_reactor(self) == 0)
        done = PyObject_CallObject(resume, state);
    Py_XDECREF(begun);
    Py_XDECREF(resume);
    Py_XDECREF(state);
    Py_XDECREF(done);
    Py_DECREF(connection);
    return done == NULL ? -1 : 0;
}

static int
resume_python(FastPath *self, Flight *flight)
{
    return resume_python_with(self, flight, "", 0);
}
