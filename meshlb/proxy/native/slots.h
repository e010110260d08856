/* All slots (instance attributes) of Python objects that the C code reads or writes in place. Their
 * classes document them. New shared state belongs in `structs/` instead.
 *
 * Importing the C module fails unless each class has these slots, and annotates them with these
 * types. Where the type is `object`, C only tests the value for its class or for None.
 */

#pragma once

/* The classes that have those slots. Each row has a short name, which `SLOTS` and macros such as
 * GET use; the name of the class; and its module below `meshlb`.
 *
 * `connection` and `http2` are connections of clients. `upstream` is an HTTP/1.1 connection to a
 * backend, `shared` an HTTP/2 connection to one, and `place` one request's share of such a
 * connection. `pipe` links a client's WebSocket over HTTP/2 to its tunnel.
 */
#define CLASSES(CLASS) \
    CLASS(stream, ReactorStream, "net.stream") \
    CLASS(channel, TlsChannel, "net.tls.channel") \
    CLASS(tunnel_end, TunnelEnd, "tunnel.tunnel") \
    CLASS(connection, Http1Connection, "proxy.http1.connection") \
    CLASS(http2, Http2Connection, "proxy.http2.connection") \
    CLASS(request_stream, Http2Stream, "proxy.http2.stream") \
    CLASS(pipe, StreamPipe, "proxy.http2.websocket_stream") \
    CLASS(exchange, Exchange, "proxy.exchange.exchange") \
    CLASS(upstream, Upstream, "upstream.connections.http1") \
    CLASS(place, Http2Upstream, "upstream.connections.http2") \
    CLASS(shared, SharedConnection, "upstream.connections.http2") \
    CLASS(backend, Backend, "upstream.backend") \
    CLASS(expression, Expression, "core.expressions") \
    CLASS(route, Route, "proxy.routing.route") \
    CLASS(context, ListenerContext, "proxy.context.listener_context")

/* The slots. Each row has the short name of the class, the name of the slot, and its annotation. */
#define SLOTS(SLOT) \
    SLOT(stream, _sock, object) \
    SLOT(stream, fd, int) \
    SLOT(stream, closed, bool) \
    SLOT(stream, backlog, bytearray | None) \
    SLOT(stream, progress_at, float) \
    SLOT(stream, _check_tick, int) \
    SLOT(channel, records, RecordLayer | None) \
    SLOT(tunnel_end, peer, TunnelEnd) \
    SLOT(tunnel_end, is_bulky, bool) \
    SLOT(tunnel_end, moved_bytes, int) \
    SLOT(connection, phase, ConnectionPhase) \
    SLOT(connection, _phase_started_at, float) \
    SLOT(connection, _buffer, bytes) \
    SLOT(connection, _client_done_sending, bool) \
    SLOT(connection, _is_unused, bool) \
    SLOT(connection, _context, ListenerContext) \
    SLOT(connection, exchange, Exchange) \
    SLOT(connection, client, bytes) \
    SLOT(connection, secure, bool) \
    SLOT(connection, proxy_header_upstreams, list) \
    SLOT(exchange, private_connection, object) \
    SLOT(upstream, backend, Backend) \
    SLOT(upstream, reused, bool) \
    SLOT(upstream, is_private, bool) \
    SLOT(upstream, idle_s_max, float) \
    SLOT(upstream, connect_s, float) \
    SLOT(backend, name, str) \
    SLOT(backend, configured_backend, Backend) \
    SLOT(backend, accepts_pinned, bool) \
    SLOT(backend, has_many_endpoints, bool) \
    SLOT(backend, proxy_protocol, object) \
    SLOT(backend, idle, list) \
    SLOT(backend, reserved, dict) \
    SLOT(backend, connections, int) \
    SLOT(backend, failures, int) \
    SLOT(backend, shared_counts, SharedCounts) \
    SLOT(backend, capacity, Capacity | None) \
    SLOT(expression, beginning, bytes) \
    SLOT(expression, search, Callable) \
    SLOT(route, name, str) \
    SLOT(route, plan, Plan | None) \
    SLOT(route, next_at_host_path, Route | None) \
    SLOT(context, clients, ListenerClients) \
    SLOT(context, cache, DecisionCache) \
    SLOT(context, recorder, RequestRecorder) \
    SLOT(http2, session, Http2Session) \
    SLOT(http2, context, ListenerContext) \
    SLOT(http2, client, bytes) \
    SLOT(http2, secure, bool) \
    SLOT(http2, proxy_header_upstreams, list) \
    SLOT(http2, _writers, list) \
    SLOT(request_stream, _connection, StreamOwner) \
    SLOT(request_stream, _pipe, StreamPipe | None) \
    SLOT(request_stream, is_writing, bool) \
    SLOT(request_stream, progress_at, float) \
    SLOT(pipe, _stream, object) \
    SLOT(place, shared, SharedConnection) \
    SLOT(shared, session, Http2Session) \
    SLOT(shared, occupancy, Occupancy) \
    SLOT(shared, has_write_failed, bool)
