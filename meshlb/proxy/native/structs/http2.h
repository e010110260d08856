/* The state of an HTTP/2 connection, from a client or to a backend.
 *
 * Each `F(type, name)` is also an attribute of the Python class with the struct's name, which
 * documents it; see `struct.h`.
 */

#pragma once

#include "struct.h"

/* One connection. "Lent" streams are those that C carries instead of Python. */
#define Http2Session_FIELDS(F) \
    F(bytearray, _out) /* The frames to be sent. */ \
    F(bytes, _partial_frame) /* The received start of an incomplete frame. */ \
    F(bytes, _expected_preface) /* The client's preface, while it is still expected. */ \
    F(object, _decoder) \
    F(dict, streams) \
    F(tuple_or_none, _last_data_frame) /* Where the latest DATA frame is in `_out`. */ \
    F(int, _block_stream_id) /* The stream that awaits a CONTINUATION, or 0. */ \
    F(int, _last_peer_stream_id) /* The highest stream id that the peer has opened. */ \
    F(int, _next_stream_id) /* The stream id for our next request. */ \
    F(int, lent_streams) \
    F(int, _local_streams_max) /* The concurrent streams that this side allows. */ \
    F(int, streams_max) /* The concurrent streams that the peer allows. */ \
    F(int, completed_reads) /* It grows with each read that completes a frame. */ \
    F(int, resets) /* The requests that the peer has reset, minus those answered. */ \
    F(int, useless_frames) /* The frames that advanced no request, such as PING. */ \
    F(int, _send_window) \
    F(int, _initial_send_window) /* The peer's SETTINGS_INITIAL_WINDOW_SIZE. */ \
    F(int, _peak_send_window) /* The peak of `_send_window`. */ \
    F(int, _receive_window) \
    F(int, _unacknowledged_bytes) \
    F(int, _window_bytes) /* The receive window with which each stream starts. */ \
    F(int, _window_bytes_max) \
    F(int, _spare_window_bytes) /* By how much the streams' windows may still grow. */ \
    F(float, fields_bytes_max) \
    F(bool, has_settings) \
    F(bool, has_sent_goaway) \
    F(bool, has_received_goaway) \
    F(bool, is_closing) \
    F(bool, _owes_table_size) /* The next header block must state the HPACK table size. */
STRUCT(Http2Session);

/* One stream, with its flow control. */
#define StreamState_FIELDS(F) \
    F(int, stream_id) \
    F(int, send_window) \
    F(int, receive_window) \
    F(int, window_bytes) \
    F(int, unacknowledged_bytes) \
    F(bool, has_received_end)
STRUCT(StreamState);

/* The HPACK decoder of a connection: its dynamic table, and a cache of decoded blocks. */
#define Decoder_FIELDS(F) \
    F(list, _table) \
    F(dict, _decoded) \
    F(int, _table_bytes) \
    F(int, _table_bytes_max) \
    F(int, _list_bytes_max)
STRUCT(Decoder);

/* Who uses a connection to a backend. Each request on it takes a stream slot. */
#define Occupancy_FIELDS(F) \
    F(set, stream_slots) /* The stream slots of the current exchanges, or the idle one. */ \
    F(list, spare_slots) /* Stream slots that are kept for further exchanges. */ \
    F(object, owner) /* The client for which the connection is reserved, or None. */ \
    F(bool, has_had_reset)
STRUCT(Occupancy);
