/* The state of an HTTP/2 connection, of a client or to a backend. */

#pragma once

#include "struct.h"

#define Http2Session_FIELDS(F) \
    F(bytearray, _out) \
    F(bytes, _begun) \
    F(bytes, _awaits) \
    F(object, _decoder) \
    F(dict, streams) \
    F(tuple_or_none, _last_data) \
    F(int, _block_of) \
    F(int, _latest) \
    F(int, _next) \
    F(int, lent_streams) \
    F(int, _streams_max) \
    F(int, streams_max) \
    F(int, completed) \
    F(int, resets) \
    F(int, useless_frames) \
    F(int, _send_window) \
    F(int, _first_send_window) \
    F(int, _widest_send_window) \
    F(int, _receive_window) \
    F(int, _unacknowledged_bytes) \
    F(int, _window_bytes) \
    F(int, _window_bytes_max) \
    F(int, _spare_window_bytes) \
    F(float, fields_bytes_max) \
    F(bool, has_settings) \
    F(bool, has_sent_goaway) \
    F(bool, has_received_goaway) \
    F(bool, is_closing) \
    F(bool, _owes_table_size)
STRUCT(Http2Session);

#define StreamState_FIELDS(F) \
    F(int, stream_id) \
    F(int, send_window) \
    F(int, receive_window) \
    F(int, window_bytes) \
    F(int, unacknowledged_bytes) \
    F(bool, has_received_end)
STRUCT(StreamState);

#define Decoder_FIELDS(F) \
    F(list, _table) \
    F(dict, _decoded) \
    F(int, _table_bytes) \
    F(int, _room_bytes) \
    F(int, _list_bytes_max)
STRUCT(Decoder);

#define Occupancy_FIELDS(F) \
    F(set, places) \
    F(list, spare) \
    F(object, owner) \
    F(bool, has_had_reset)
STRUCT(Occupancy);
