/* The client's side of exchanges of HTTP/2; see `http2.py` and `core/protocols/http2_session.py`.
 *
 * The connection's state is that of its `Http2Session`: windows, the HPACK table, and the frames that wait
 * to be sent. A flight is a stream that the session only counts. Frames are taken here one by one; any
 * other goes to Python, after the flights that it concerns. For the results of functions, see `exchange.h`.
 */

/* Writing frames ------------------------------------------------------------------------------ */

/* Returns room for `size` more bytes of frames, which are sent after this batch; NULL with an exception. */
static char *
add_frames(FastPath *self, PyObject *connection, size_t size)
{
    PyObject *frames = GET(session, _out, GET(http2, session, connection));
    Py_ssize_t before = PyByteArray_GET_SIZE(frames);
    /* If there are frames already, the code that has added them has arranged for them to be sent. */
    if ((!before && PyList_Append(self->writers, connection) < 0) || PyByteArray_Resize(frames, before + size) < 0)
        return NULL;
    return PyByteArray_AS_STRING(frames) + before;
}

/* Sends the frames that wait for the client; -1 with an exception. */
static int
send_frames(FastPath *self, PyObject *connection)
{
    PyObject *frames = GET(session, _out, GET(http2, session, connection));
    Span unsent = {PyByteArray_AS_STRING(frames), PyByteArray_GET_SIZE(frames)};
    if (!unsent.size || GET(stream, closed, connection) != Py_False)
        return 0;
    if (GET(stream, backlog, connection) == Py_None)
        unsent = send_some(connection, unsent);
    PyObject *rest = PyBytes_FromStringAndSize(unsent.at, unsent.size);
    int failed = rest == NULL || PyByteArray_Resize(frames, 0) < 0 ||
                 (unsent.size && call(self, connection, "send", rest) < 0);
    Py_XDECREF(rest);
    return failed ? -1 : 0;
}

static int
grow_window(FastPath *self, PyObject *connection, uint32_t stream_id, long by)
{
    char number[sizeof(uint32_t)], *to = add_frames(self, connection, FRAME_HEAD_BYTES + sizeof(number));
    write_number(number, by);
    return to == NULL ? -1 : (write_frame(to, WINDOW_UPDATE, 0, stream_id, (Span){number, sizeof(number)}), 0);
}

/* The request --------------------------------------------------------------------------------- */

/* Takes `size` bytes that have arrived off the windows, and returns them as `Http2Session.acknowledge`
 * does; -1 with an exception. */
static int
acknowledge(FastPath *self, Flight *flight, long size)
{
    PyObject *connection = flight->connection, *session = GET(http2, session, connection);
    Stream *stream = &flight->stream;
    stream->receive_window -= size;
    stream->unacknowledged_bytes += size;
    if (stream->unacknowledged_bytes >= stream->window_bytes / 2 && !flight->rest.is_over) {
        long wider = Py_MIN(INTEGER(session, _window_bytes_max, session) - stream->window_bytes,
                            Py_MIN(INTEGER(session, _spare_window_bytes, session), stream->unacknowledged_bytes));
        if (ADD_INTEGER(session, _spare_window_bytes, session, -wider) < 0 ||
            grow_window(self, connection, stream->id, stream->unacknowledged_bytes + wider) < 0)
            return -1;
        stream->window_bytes += wider;
        stream->receive_window += stream->unacknowledged_bytes + wider;
        stream->unacknowledged_bytes = 0;
    }
    long owed = INTEGER(session, _unacknowledged_bytes, session) + size;
    long returned = owed >= INTEGER(session, _window_bytes, session) / 2 ? owed : 0;
    if (SET_INTEGER(session, _unacknowledged_bytes, session, owed - returned) < 0 ||
        ADD_INTEGER(session, _receive_window, session, returned - size) < 0)
        return -1;
    return returned ? grow_window(self, connection, 0, returned) : 0;
}

/* The content of consecutive DATA frames of one stream. */
typedef struct {
    Span content;
    int is_last;
} Upload;

/* Takes the DATA frames of a stream that `*frames` begins with, at most `most_bytes` of content, and writes
 * that to `to`. */
static Upload
gather_upload(Span *frames, uint32_t stream_id, char *to, long most_bytes)
{
    Upload upload = {{to, 0}, 0};
    Frame frame;
    for (Span rest = *frames; !upload.is_last && next_frame(&rest, &frame); *frames = rest) {
        if (frame.kind != DATA || frame.stream_id != stream_id || frame.flags & PADDED ||
            !(frame.payload.size || frame.flags & END_STREAM) ||
            (long)(upload.content.size + frame.payload.size) > most_bytes)
            break;
        append(to + upload.content.size, frame.payload.at, frame.payload.size);
        upload.content.size += frame.payload.size;
        upload.is_last = frame.flags & END_STREAM;
    }
    return upload;
}

/* Reads the request of a HEADERS frame, with the start of its body in `*behind`; 0: for Python. */
static int
read_stream(FastPath *self, const Client *client, const Frame *frame, Span *behind, Block *block,
            Departure *departure)
{
    PyObject *session = GET(http2, session, client->connection);
    Span text;
    char *end;
    if (!find_block(frame, &text) || !decode_block(GET(session, _decoder, session), text, self->strings, block) ||
        (end = translate_request(block->fields, block->count, self->translated, READ_BYTES)) == NULL)
        return 0;
    Span message = {self->translated, end - self->translated};
    Upload upload = {{end, 0}, frame->flags & END_STREAM};
    if (!upload.is_last) {
        long window = Py_MIN(INTEGER(session, _window_bytes, session), INTEGER(session, _receive_window, session));
        upload = gather_upload(behind, frame->stream_id, end, Py_MIN(window, READ_BYTES - (long)message.size));
    }
    message.size += upload.content.size;
    if (!read_departure(self, client, message, departure))
        return 0;
    /* The stream, and not the length, says where the body ends. A body without a length is for Python. */
    Request *request = &departure->request;
    if ((upload.is_last && !request->rest.is_over) ||
        (!(frame->flags & END_STREAM) && !request->body.size && !request->rest.left_bytes))
        return 0;
    request->rest.is_over = upload.is_last;
    return 1;
}

/* Forwards the request that a HEADERS frame begins, and takes its DATA frames off `*behind`. */
static int
take_headers(FastPath *self, const Client *client, const Frame *frame, Span *behind)
{
    PyObject *session = GET(http2, session, client->connection);
    if (frame->stream_id <= INTEGER(session, _latest, session) || !(frame->stream_id & 1) ||
        PyDict_GET_SIZE(GET(session, streams, session)) + INTEGER(session, lent_streams, session) >=
            INTEGER(session, _streams_max, session))
        return 0;
    Block block;
    Departure departure;
    Span rest = *behind;
    int done = read_stream(self, client, frame, &rest, &block, &departure);
    if (done)
        done = forward_request(self, client, &departure);
    if (done <= 0)
        return done;
    *behind = rest;
    Flight *flight = departure.flight;
    long window_bytes = INTEGER(session, _window_bytes, session);
    flight->stream = (Stream){frame->stream_id, INTEGER(session, _first_send_window, session), window_bytes,
                              window_bytes, 0};
    int failed = ADD_INTEGER(session, lent_streams, session, 1) < 0 ||
                 SET_INTEGER(session, _latest, session, frame->stream_id) < 0 ||
                 commit_block(GET(session, _decoder, session), &block) < 0 ||
                 (flight->body_bytes && acknowledge(self, flight, flight->body_bytes) < 0) ||
                 (departure.unsent.size && resume_python_with(self, flight, departure.unsent) < 0);
    return failed ? -1 : 1;
}

/* Forwards the DATA frames of `flight` that `*frames` begins with, and takes them off. */
static int
take_data(FastPath *self, Flight *flight, Span *frames)
{
    PyObject *session = GET(http2, session, flight->connection);
    long window = Py_MIN(flight->stream.receive_window, INTEGER(session, _receive_window, session));
    Span rest = *frames;
    Upload upload = gather_upload(&rest, flight->stream.id, self->translated,
                                  Py_MIN(Py_MIN(window, READ_BYTES), (long long)flight->rest.left_bytes));
    if (flight->rest.is_over || rest.size == frames->size ||
        (upload.is_last && upload.content.size < flight->rest.left_bytes))
        return 0;
    *frames = rest;
    flight->rest.left_bytes -= upload.content.size;
    flight->rest.is_over = upload.is_last;
    return acknowledge(self, flight, upload.content.size) < 0 || forward_body(self, flight, upload.content) < 0 ? -1 : 1;
}

/* Applies a WINDOW_UPDATE of `flight`, or of the connection if that is NULL. */
static int
take_window_update(PyObject *connection, Flight *flight, const Frame *frame)
{
    PyObject *session = GET(http2, session, connection);
    long by = frame->payload.size == sizeof(uint32_t) ? read_number(frame->payload.at) : 0;
    long long window = (long long)by + (flight == NULL ? INTEGER(session, _send_window, session) : flight->stream.send_window);
    if (!by || window > WINDOW_MAX)
        return 0;
    if (flight == NULL) {
        if (window > INTEGER(session, _widest_send_window, session) ||
            PyList_GET_SIZE(GET(http2, _writers, connection)))
            return 0;
        return SET_INTEGER(session, _send_window, session, window) < 0 ? -1 : 1;
    }
    /* Firefox widens the window of each request at once. Python judges a client that does it too often. */
    if (window > INTEGER(session, _first_send_window, session)) {
        if (INTEGER(session, useless_frames, session) >= USELESS_FRAMES_MAX)
            return 0;
        if (ADD_INTEGER(session, useless_frames, session, 1) < 0)
            return -1;
    }
    flight->stream.send_window = window;
    return 1;
}

/* Reading frames ------------------------------------------------------------------------------ */

static Flight *
find_stream(FastPath *self, int fd, uint32_t stream_id)
{
    Flight *flight = flight_at(self, fd);
    while (flight != NULL && flight->stream.id != stream_id)
        flight = flight->next;
    return flight;
}

/* Fills `client`; 0 if Python has to read all frames of `connection`. */
static int
find_http2_client(Client *client, int fd, PyObject *connection)
{
    PyObject *session = GET(http2, session, connection);
    return GET(stream, closed, connection) == Py_False &&
           find_client(client, fd, connection, GET(http2, context, connection), GET(http2, client, connection),
                       GET(http2, secure, connection)) &&
           GET(departure, has_begun, GET(http2, _departure, connection)) == Py_False &&
           GET(session, has_sent_goaway, session) == Py_False &&
           GET(session, has_received_goaway, session) == Py_False && !INTEGER(session, _block_of, session);
}

/* Takes `frame`, which `*frames` begins with, off `*frames`; perhaps with some frames behind it. */
static int
take_frame(FastPath *self, const Client *client, const Frame *frame, Flight *flight, Span *frames)
{
    if (frame->kind == DATA)
        return take_data(self, flight, frames);
    Span behind = without_first(*frames, frame->whole.size);
    int done = frame->kind == HEADERS ? take_headers(self, client, frame, &behind)
                                      : take_window_update(client->connection, flight, frame);
    if (done > 0)
        *frames = behind;
    return done;
}

/* Returns whether a client cancels a request in `frames`. Python then begins none that has just arrived. */
static int
has_reset(Span frames)
{
    Frame frame;
    while (next_frame(&frames, &frame))
        if (frame.kind == RST_STREAM)
            return 1;
    return 0;
}

/* Passes the bytes from `*begin` to `end` to Python, and moves `*begin` there; -1 with an exception. */
static int
pass_frames(FastPath *self, PyObject *connection, const char **begin, const char *end)
{
    Span frames = {*begin, end - *begin};
    *begin = end;
    if (!frames.size || GET(stream, closed, connection) != Py_False)
        return 0;
    return call_with_bytes(self, connection, "receive_frames", frames);
}

/* Passes everything from `begin` to `end` to Python, after all flights; -1 with an exception. */
static int
pass_everything(FastPath *self, int fd, PyObject *connection, const char *begin, const char *end)
{
    return resume_python_with_all(self, fd) < 0 ? -1 : pass_frames(self, connection, &begin, end);
}

/* Deals with the bytes from `begin` on, which end with `rest`, an incomplete frame. -1 with an exception. */
static int
pass_rest(FastPath *self, int fd, PyObject *connection, const char *begin, Span rest)
{
    Frame frame;
    if (!read_frame_head(rest, &frame) || frame.kind != DATA || find_stream(self, fd, frame.stream_id) == NULL)
        return pass_frames(self, connection, &begin, rest.at + rest.size);
    /* Python would not know the stream, and would give the frame no more time than a head. */
    if (pass_frames(self, connection, &begin, rest.at) < 0)
        return -1;
    PyObject *begun = PyBytes_FromStringAndSize(rest.at, rest.size);
    if (begun != NULL)
        SET(session, _begun, GET(http2, session, connection), begun);
    return succeeded(begun);
}

/* Handles `bytes` of a client, from the start of a frame or of the preface; -1 with an exception. */
static int
take_frames(FastPath *self, Client *client, Span bytes)
{
    int fd = client->fd;
    PyObject *connection = client->connection, *session = GET(http2, session, connection);
    const char *for_python = bytes.at, *end = bytes.at + bytes.size; /* Python has yet to get these. */
    Span frames = without_first(bytes, Py_MIN(bytes.size, span_of(GET(session, _awaits, session)).size));
    if (has_reset(frames))
        return pass_everything(self, fd, connection, for_python, end);
    Frame frame;
    for (Span behind = frames; next_frame(&behind, &frame); behind = frames) {
        int is_of_stream = frame.kind == DATA || frame.kind == HEADERS || frame.kind == WINDOW_UPDATE;
        int is_new = frame.kind == HEADERS && frame.stream_id > INTEGER(session, _latest, session);
        int has_flight = is_of_stream && !is_new && find_stream(self, fd, frame.stream_id) != NULL;
        int is_ours = is_new || has_flight || (frame.kind == WINDOW_UPDATE && !frame.stream_id);
        if (is_ours && for_python < frames.at) {
            if (pass_frames(self, connection, &for_python, frames.at) < 0)
                return -1;
            if (!find_http2_client(client, fd, connection))
                return pass_everything(self, fd, connection, for_python, end);
        }
        Flight *flight = has_flight ? find_stream(self, fd, frame.stream_id) : NULL;
        int done = 0;
        if (is_ours && (flight != NULL) == has_flight && GET(session, has_settings, session) == Py_True)
            done = take_frame(self, client, &frame, flight, &frames);
        if (done < 0)
            return -1;
        if (done) {
            for_python = frames.at;
            SET(http2, _head_due_at, connection, self->forever);
            if (!find_http2_client(client, fd, connection))
                return pass_everything(self, fd, connection, for_python, end);
            continue;
        }
        if ((flight != NULL && resume_python(self, flight) < 0) ||
            (frame.kind == SETTINGS && !(frame.flags & ACK) && resume_python_with_all(self, fd) < 0))
            return -1;
        frames = behind;
    }
    return pass_rest(self, fd, connection, for_python, frames);
}

/* Reads from a client. */
static int
receive_frames(FastPath *self, int fd, PyObject *connection)
{
    Client client;
    if (!find_http2_client(&client, fd, connection))
        return 0;
    ssize_t size = receive_from(connection, self->in);
    if (size <= 0)
        return is_early(size) ? 1 : pass_read_to_python(self, connection, size);
    PyObject *session = GET(http2, session, connection);
    Span begun = span_of(GET(session, _begun, session));
    append(self->in - begun.size, begun.at, begun.size);
    SET(session, _begun, session, self->no_bytes);
    SET(stream, progress_at, connection, self->now);
    return take_frames(self, &client, (Span){self->in - begun.size, begun.size + size}) < 0 ? -1 : 1;
}

/* The response -------------------------------------------------------------------------------- */

/* Adds the frames for a header `block`, which may be empty, and for `content`; -1 with an exception. */
static int
add_response_frames(FastPath *self, Flight *flight, Span block, Span content, int is_last)
{
    size_t data_frames = (content.size + FRAME_BYTES_MAX - 1) / FRAME_BYTES_MAX;
    if (!data_frames && !block.size)
        data_frames = is_last;
    size_t size = (data_frames + (block.size > 0)) * FRAME_HEAD_BYTES + block.size + content.size;
    char *to = size ? add_frames(self, flight->connection, size) : self->out;
    if (to == NULL)
        return -1;
    uint32_t id = flight->stream.id;
    if (block.size)
        to = write_frame(to, HEADERS, END_HEADERS | (is_last && !data_frames ? END_STREAM : 0), id, block);
    while (data_frames--) {
        Span part = {content.at, Py_MIN(content.size, (size_t)FRAME_BYTES_MAX)};
        to = write_frame(to, DATA, is_last && !data_frames ? END_STREAM : 0, id, part);
        content = without_first(content, part.size);
    }
    return 0;
}

/* Does for the stream of `flight` what `Http2Session._sent_end` does; -1 with an exception. */
static int
end_stream(PyObject *session, const Flight *flight)
{
    long widened = flight->stream.window_bytes - INTEGER(session, _window_bytes, session);
    int failed = ADD_INTEGER(session, lent_streams, session, -1) < 0 ||
                 (INTEGER(session, resets, session) && ADD_INTEGER(session, resets, session, -1) < 0) ||
                 (widened && ADD_INTEGER(session, _spare_window_bytes, session, widened) < 0);
    return failed ? -1 : 0;
}

/* Sends `piece` of a response to the client, after this batch unless there is much to send. */
static int
deliver_by_http2(FastPath *self, Flight *flight, const Piece *piece)
{
    PyObject *connection = flight->connection, *session = GET(http2, session, connection);
    Span content = piece->body, block = {self->strings, 0};
    if (piece->before.is_chunked) {
        Rest rest = piece->before;
        char *end = self->translated;
        read_body(&rest, content.at, content.at + content.size, &end);
        content = (Span){self->translated, end - self->translated};
    }
    long window = INTEGER(session, _send_window, session);
    if (GET(stream, backlog, connection) != Py_None || piece->head.size > (size_t)FRAME_BYTES_MAX / 2 ||
        (content.size && (long)content.size > Py_MIN(window, flight->stream.send_window)))
        return 0;
    if (piece->head.size) {
        char *to = self->strings;
        if (GET(session, _owes_table_size, session) == Py_True)
            to = append(to, PyBytes_AS_STRING(NO_TABLE_OBJECT), PyBytes_GET_SIZE(NO_TABLE_OBJECT));
        SET(session, _owes_table_size, session, Py_False);
        block.size = translate_response(piece->head, to) - block.at;
    }
    flight->stream.send_window -= content.size;
    note_piece(self, flight, piece, content.size);
    SET(stream, progress_at, connection, self->now);
    Py_INCREF(connection);
    int failed = SET_INTEGER(session, _send_window, session, window - content.size) < 0 ||
                 add_response_frames(self, flight, block, content, piece->rest.is_over) < 0 ||
                 (piece->rest.is_over && (end_stream(session, flight) < 0 || end_exchange(self, flight, piece->counts) < 0)) ||
                 (PyByteArray_GET_SIZE(GET(session, _out, session)) >= READ_BYTES && send_frames(self, connection) < 0);
    Py_DECREF(connection);
    return failed ? -1 : 1;
}
