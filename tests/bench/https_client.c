/* The load of `https`, `deployed` and `options`: sends the requests that https_load.py prepares.
 *
 *     https_client PORT SCRIPT STREAMS ANSWER_BYTES ADDRESSES
 *                  [tls] [h2] [close] [resume] [websocket] [grpc] [proxied] [refused]
 *
 * For each line of its input, a number of seconds, it keeps STREAMS requests in flight on each
 * connection, waits for the last answer, and prints the count, the seconds, the median µs and the
 * algorithms of TLS. Anything but status 200 with a body of ANSWER_BYTES ends it with an error.
 * By HTTP/2, ANSWER_BYTES may be -1 for any size, and `refused` expects any other status than 200.
 *
 * New connections come from ADDRESSES addresses in turn, from 127.1.0.1 on; with 0, from 127.0.0.1.
 * With `proxied` they begin with a header of the PROXY protocol.
 *
 * SCRIPT is made of 32-bit numbers and of strings that begin with their size: the body of each
 * request (or the WebSocket message), the number of connections, and for each connection the number
 * of its heads and these heads, each after the offset of its page number (0: it has
 * none). Heads are sent in a cycle.
 */

#include "https_wire.h"

#include <fcntl.h>
#include <openssl/err.h>
#include <openssl/ssl.h>
#include <time.h>

enum {
    STREAMS_MAX = 100,     /* What HAProxy allows on a connection. */
    SAMPLES_MAX = 1 << 20, /* The median is that of the latest so many answers. */
    PATIENCE_MS = 60000,   /* A proxy that is silent for so long has lost a request. */
    PAGE_DIGITS = 8,       /* In HPACK's Huffman code they fill five bytes. */
    FIRST_ADDRESS = 0x7f010001,
};

typedef struct {
    uint32_t page_offset, size;
    const uint8_t *bytes;
} Head;

typedef struct {
    uint32_t id, used_window;
    bool is_busy, has_head;
    long unsent, received, window;
    double began_s;
} Stream;

typedef struct {
    int fd;
    SSL *tls;
    SSL_SESSION *session;
    Queue in, out;
    Head *heads;
    uint32_t head_count, asked, next_id, used_window;
    long window, stream_window;
    bool is_ready, is_open, is_watched, is_answered;
    Stream streams[STREAMS_MAX];
} Connection;

static bool by_tls, by_h2, closes, resumes, is_websocket, is_grpc, is_proxied, is_refused,
    is_running;
static int port, poll_fd, stream_count;
static long answer_bytes, body_bytes, busy, answered, pages, addresses, opened;
static const uint8_t *body;
static SSL_CTX *context;
static const char *group = "", *cipher = "";
static float samples_us[SAMPLES_MAX];

static double
now_s(void)
{
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec + now.tv_nsec / 1e9;
}

/* Write a page number that no request has had. Its digits are the ten five-bit Huffman codes. */
static void
number_page(uint8_t *at)
{
    uint64_t rest = ++pages, code = 0;
    for (int digit = 0; digit < PAGE_DIGITS; digit++, rest /= 10) {
        if (!by_h2)
            at[digit] = "012aceiost"[rest % 10];
        code = code << 5 | rest % 10;
    }
    for (int byte = 0; by_h2 && byte < 5; byte++)
        at[byte] = code >> (32 - 8 * byte);
}

static void
ask(Connection *c, Stream *s)
{
    bool has_tunnel = is_websocket && s->has_head;
    s->is_busy = true, s->received = 0, s->began_s = now_s();
    s->unsent = is_websocket && !has_tunnel ? 0 : body_bytes;
    busy++;
    if (has_tunnel)
        return;
    Head *head = &c->heads[c->asked++ % c->head_count];
    s->has_head = false, s->used_window = 0, s->window = c->stream_window;
    s->id = c->next_id, c->next_id += 2;
    int flags = END_HEADERS | (body_bytes ? 0 : END_STREAM);
    uint8_t *at = by_h2 ? append_frame(&c->out, HEADERS, flags, s->id, head->bytes, head->size)
                        : append(&c->out, head->bytes, head->size);
    if (head->page_offset)
        number_page(at + head->page_offset);
}

static void
send_body(Connection *c, Stream *s)
{
    while (s->unsent) {
        const uint8_t *rest = body + body_bytes - s->unsent;
        long size = s->unsent;
        if (by_h2)
            size = MIN(MIN(size, FRAME_BYTES_MAX), MIN(s->window, c->window));
        if (size <= 0)
            return;
        s->unsent -= size, s->window -= size, c->window -= size;
        int flags = s->unsent || is_websocket ? 0 : END_STREAM;
        by_h2 ? append_frame(&c->out, DATA, flags, s->id, rest, size) : append(&c->out, rest, size);
    }
}

static void
finish(Connection *c, Stream *s)
{
    if (!s->is_busy || !s->has_head || s->unsent ||
        (answer_bytes >= 0 && s->received != answer_bytes))
        FAIL("expected an answer of %ld bytes, got %ld (%ld bytes of the request were unsent)",
             answer_bytes, s->received, s->unsent);
    samples_us[answered++ % SAMPLES_MAX] = 1e6 * (now_s() - s->began_s);
    s->is_busy = false, c->is_answered = true;
    busy--;
}

static void
accept_head(Stream *s)
{
    s->has_head = true;
    if (is_websocket)
        s->is_busy = false, busy--;
}

static void
parse_http1(Connection *c)
{
    Stream *s = c->streams;
    if (!s->has_head) {
        char *head = next_head(&c->in);
        if (!head)
            return;
        if (strncmp(head, is_websocket ? "HTTP/1.1 101" : "HTTP/1.1 200", 12) ||
            (!is_websocket && content_length(head) != answer_bytes))
            FAIL("expected success and %ld bytes, got:\n%s", answer_bytes, head);
        accept_head(s);
    }
    if (!size_of(&c->in))
        return;
    s->received += size_of(&c->in);
    c->in.begin = c->in.end;
    if (s->received >= answer_bytes)
        finish(c, s);
}

/* Check for the static index of `:status: 200`, which may follow changes of the table size. */
static void
check_status(const Frame *frame)
{
    const uint8_t *at = frame->payload, *end = at + frame->size;
    while (at < end && (*at & 0xe0) == 0x20)
        if ((*at++ & 0x1f) == 0x1f)
            while (at < end && *at++ & 0x80) {
            }
    bool is_success = at < end && *at == 0x88;
    if (is_success && is_refused)
        FAIL("expected a refusal, got status 200");
    if (!is_success && !is_refused)
        FAIL("expected status 200 (HPACK 88), got a header block that begins with %08x",
             end - at >= 4 ? number_at(at) : 0);
}

static void
on_stream_frame(Connection *c, Stream *s, const Frame *frame)
{
    bool ends = frame->flags & END_STREAM;
    if (frame->type == RST_STREAM)
        FAIL("a stream was reset, code %u", number_at(frame->payload));
    if (frame->type == WINDOW_UPDATE)
        s->window += number_at(frame->payload);
    if (frame->type != HEADERS && frame->type != DATA)
        return;
    if (frame->type == DATA) {
        s->received += frame->size;
        refill(&c->out, s->id, &s->used_window, frame->size);
    }
    else if (!s->has_head) {
        check_status(frame);
        accept_head(s);
    }
    if (ends && is_websocket)
        FAIL("the proxy ended a WebSocket");
    if (ends && is_grpc && frame->type != HEADERS)
        FAIL("a gRPC call ended without trailers");
    if (is_websocket ? frame->type == DATA && s->received >= answer_bytes : ends)
        finish(c, s);
}

static void
on_settings(Connection *c, const Frame *frame)
{
    for (const uint8_t *at = frame->payload; at < frame->payload + frame->size; at += 6) {
        if ((at[0] << 8 | at[1]) != INITIAL_WINDOW_SIZE)
            continue;
        long growth = number_at(at + 2) - c->stream_window;
        c->stream_window += growth;
        for (int n = 0; n < stream_count; n++)
            c->streams[n].window += growth;
    }
    append_frame(&c->out, SETTINGS, ACK, 0, NULL, 0);
    c->is_ready = true;
}

static void
parse_http2(Connection *c)
{
    for (Frame frame; next_frame(&c->in, &frame);) {
        if (frame.type == GOAWAY)
            FAIL("GOAWAY, code %u", number_at(frame.payload + 4));
        if (frame.type == SETTINGS && !(frame.flags & ACK))
            on_settings(c, &frame);
        if (frame.type == PING && !(frame.flags & ACK))
            append_frame(&c->out, PING, ACK, 0, frame.payload, frame.size);
        if (frame.type == WINDOW_UPDATE && !frame.stream)
            c->window += number_at(frame.payload);
        if (frame.type == DATA)
            refill(&c->out, 0, &c->used_window, frame.size);
        for (int n = 0; frame.stream && n < stream_count; n++)
            if (c->streams[n].id == frame.stream)
                on_stream_frame(c, &c->streams[n], &frame);
    }
}

/* Return whether a read or write that moved nothing only has to wait. */
static bool
must_wait(Connection *c, int result)
{
    if (!by_tls)
        return result < 0 && errno == EAGAIN;
    int error = SSL_get_error(c->tls, result);
    return error == SSL_ERROR_WANT_READ || error == SSL_ERROR_WANT_WRITE;
}

/* Read and parse what has come; false at the end of the connection. */
static bool
receive(Connection *c)
{
    do {
        uint8_t *room = reserve(&c->in, READ_BYTES_MAX);
        int size =
            by_tls ? SSL_read(c->tls, room, READ_BYTES_MAX) : read(c->fd, room, READ_BYTES_MAX);
        if (size <= 0)
            return must_wait(c, size);
        c->in.end += size;
        by_h2 ? parse_http2(c) : parse_http1(c);
    } while (by_tls && SSL_has_pending(c->tls));
    return true;
}

static void
ask_and_send(Connection *c)
{
    for (Stream *s = c->streams; c->is_ready && s < c->streams + stream_count; s++) {
        if (!s->is_busy && (closes ? !c->is_answered : is_running))
            ask(c, s);
        send_body(c, s);
    }
    for (int size; (size = size_of(&c->out)); c->out.begin += size) {
        size =
            by_tls ? SSL_write(c->tls, front(&c->out), size) : write(c->fd, front(&c->out), size);
        if (size > 0)
            continue;
        if (must_wait(c, size))
            break;
        FAIL("cannot send to the proxy: %s", strerror(errno));
    }
    watch_writable(poll_fd, c->fd, c, &c->is_watched, size_of(&c->out));
}

static bool
shake_hands(Connection *c)
{
    int result = SSL_do_handshake(c->tls);
    if (result != 1) {
        if (must_wait(c, result))
            return false;
        FAIL("the TLS handshake failed: %s", ERR_error_string(ERR_get_error(), NULL));
    }
    if (c->session && !SSL_session_reused(c->tls))
        FAIL("a TLS session was not resumed");
    group = SSL_group_to_name(c->tls, SSL_get_negotiated_group(c->tls));
    cipher = SSL_get_cipher_name(c->tls);
    return true;
}

static int
connect_to_proxy(void)
{
    struct sockaddr_in address = {AF_INET, htons(port), {htonl(INADDR_LOOPBACK)}, {0}};
    int fd = socket(AF_INET, SOCK_STREAM, 0);
    if (addresses) {
        struct sockaddr_in own = {AF_INET, 0, {htonl(FIRST_ADDRESS + opened % addresses)}, {0}};
        setsockopt(fd, IPPROTO_IP, IP_BIND_ADDRESS_NO_PORT, &(int){1}, sizeof(int));
        if (bind(fd, (void *)&own, sizeof own))
            FAIL("bind: %s", strerror(errno));
    }
    if (connect(fd, (void *)&address, sizeof address))
        FAIL("connect: %s", strerror(errno));
    if (is_proxied)
        dprintf(fd, "PROXY TCP4 192.0.2.%ld 192.0.2.255 40000 443\r\n", opened % 255);
    opened++;
    return fd;
}

static void
open_connection(Connection *c)
{
    c->fd = connect_to_proxy();
    setsockopt(c->fd, IPPROTO_TCP, TCP_NODELAY, &(int){1}, sizeof(int));
    fcntl(c->fd, F_SETFL, O_NONBLOCK);
    epoll_ctl(poll_fd, EPOLL_CTL_ADD, c->fd, &(struct epoll_event){EPOLLIN, {.ptr = c}});
    c->is_open = true, c->is_ready = !by_h2, c->is_answered = c->is_watched = false;
    c->next_id = 1, c->window = c->stream_window = FIRST_WINDOW;
    busy += closes; /* The proxy's work on a connection ends when it has closed it. */
    if (by_h2) {
        /* Chrome's: a table of 64 KiB, no push, and WINDOW. */
        static const char settings[] = "\0\1\0\1\0\0"
                                       "\0\2\0\0\0\0"
                                       "\0\4\0\x60\0\0";
        append(&c->out, PREFACE, strlen(PREFACE));
        append_frame(&c->out, SETTINGS, 0, 0, settings, sizeof settings - 1);
        append_window_update(&c->out, 0, 2 * WINDOW);
    }
    if (by_tls) {
        c->tls = SSL_new(context);
        SSL_set_fd(c->tls, c->fd);
        SSL_set_tlsext_host_name(c->tls, "app.test");
        SSL_set_session(c->tls, c->session);
        SSL_set_connect_state(c->tls);
    }
    if (!by_tls || shake_hands(c))
        ask_and_send(c);
}

static void
on_end(Connection *c)
{
    if (!closes || !c->is_answered)
        FAIL("the proxy closed a connection too early");
    if (resumes) {
        SSL_set_shutdown(c->tls, SSL_SENT_SHUTDOWN | SSL_RECEIVED_SHUTDOWN);
        SSL_SESSION_free(c->session);
        c->session = SSL_get1_session(c->tls);
    }
    SSL_free(c->tls);
    ERR_clear_error();
    close(c->fd);
    c->is_open = false;
    busy--;
    if (is_running)
        open_connection(c);
}

static void
on_event(Connection *c)
{
    if (by_tls && !SSL_is_init_finished(c->tls)) {
        if (shake_hands(c))
            ask_and_send(c);
    }
    else if (receive(c)) {
        ask_and_send(c);
    }
    else {
        on_end(c);
    }
}

static int
ascending(const void *a, const void *b)
{
    return (*(float *)a > *(float *)b) - (*(float *)a < *(float *)b);
}

static void
run(Connection *connections, int count, double seconds)
{
    double began_s = now_s();
    is_running = true, answered = 0;
    for (Connection *c = connections; c < connections + count; c++)
        c->is_open ? ask_and_send(c) : open_connection(c);
    while (is_running || busy) {
        struct epoll_event events[EVENTS_MAX];
        int ready = epoll_wait(poll_fd, events, EVENTS_MAX, PATIENCE_MS);
        if (!ready)
            FAIL("the proxy has not answered for %d s", PATIENCE_MS / 1000);
        for (int n = 0; n < ready; n++)
            on_event(events[n].data.ptr);
        /* However slow the machine is, every connection has been used when a run ends. */
        bool is_set_up = true;
        for (int n = 0; !closes && n < count; n++)
            is_set_up &= connections[n].is_answered;
        if (is_set_up && answered && now_s() - began_s >= seconds)
            is_running = false;
    }
    double took_s = now_s() - began_s;
    long sampled = MIN(answered, SAMPLES_MAX);
    qsort(samples_us, sampled, sizeof *samples_us, ascending);
    printf("%ld %f %f %s %s\n", answered, took_s, samples_us[sampled / 2], group, cipher);
    fflush(stdout);
}

static uint32_t
read_number(FILE *script)
{
    uint8_t bytes[4];
    if (fread(bytes, 4, 1, script) != 1)
        FAIL("the script ends too early");
    return number_at(bytes);
}

static const uint8_t *
read_bytes(FILE *script, size_t size)
{
    uint8_t *bytes = malloc(size + 1);
    if (fread(bytes, 1, size, script) != size)
        FAIL("the script ends too early");
    return bytes;
}

static Connection *
read_script(const char *path, int *count)
{
    FILE *script = fopen(path, "rb");
    if (!script)
        FAIL("%s: %s", path, strerror(errno));
    body_bytes = read_number(script);
    body = read_bytes(script, body_bytes);
    *count = read_number(script);
    Connection *connections = calloc(*count, sizeof *connections);
    for (Connection *c = connections; c < connections + *count; c++) {
        c->head_count = read_number(script);
        c->heads = calloc(c->head_count, sizeof *c->heads);
        for (Head *head = c->heads; head < c->heads + c->head_count; head++) {
            head->page_offset = read_number(script);
            head->size = read_number(script);
            head->bytes = read_bytes(script, head->size);
        }
    }
    fclose(script);
    return connections;
}

static bool
has_word(char **words, const char *word)
{
    while (*words && strcmp(*words, word))
        words++;
    return *words;
}

int
main(int argc, char **argv)
{
    if (argc < 6)
        FAIL("usage: https_client PORT SCRIPT STREAMS ANSWER_BYTES ADDRESSES [WORD...]");
    port = atoi(argv[1]), stream_count = atoi(argv[3]), answer_bytes = atol(argv[4]);
    addresses = atol(argv[5]);
    if (stream_count < 1 || stream_count > STREAMS_MAX)
        FAIL("STREAMS is 1 to %d", STREAMS_MAX);
    by_tls = has_word(argv, "tls"), by_h2 = has_word(argv, "h2");
    closes = has_word(argv, "close"), resumes = has_word(argv, "resume");
    is_websocket = has_word(argv, "websocket"), is_grpc = has_word(argv, "grpc");
    is_proxied = has_word(argv, "proxied"), is_refused = has_word(argv, "refused");
    int count;
    Connection *connections = read_script(argv[2], &count);

    signal(SIGPIPE, SIG_IGN);
    poll_fd = epoll_create1(0);
    pages = time(NULL) % 100 * 1000000; /* Not the pages of the previous run. */
    context = SSL_CTX_new(TLS_client_method());
    SSL_CTX_set_min_proto_version(context, TLS1_3_VERSION);
    /* The key shares of browsers, whatever the machine prefers; the first needs OpenSSL 3.5. */
    if (!SSL_CTX_set1_groups_list(context, "*X25519MLKEM768:*X25519"))
        SSL_CTX_set1_groups_list(context, "X25519");
    ERR_clear_error();
    if (has_word(argv, "certified")) { /* The files are in the working directory. */
        SSL_CTX_use_certificate_chain_file(context, "client.pem");
        SSL_CTX_use_PrivateKey_file(context, "client.key", SSL_FILETYPE_PEM);
    }
    SSL_CTX_set_read_ahead(context, 1);
    SSL_CTX_set_options(context, SSL_OP_IGNORE_UNEXPECTED_EOF);
    SSL_CTX_set_mode(context, SSL_MODE_ENABLE_PARTIAL_WRITE | SSL_MODE_ACCEPT_MOVING_WRITE_BUFFER);
    const char *protocol = by_h2 ? "\2h2" : "\10http/1.1";
    SSL_CTX_set_alpn_protos(context, (const uint8_t *)protocol, strlen(protocol));

    for (double seconds; scanf("%lf", &seconds) == 1;)
        run(connections, count, seconds);
}
