/* The fast path: a C extension that forwards ordinary HTTP exchanges (a request and its response)
 * from socket to socket, without running Python code.
 *
 * `fast_path/loading.py` says which exchanges are ordinary. One rule keeps this code and Python in
 * agreement: this code never refuses or repairs anything, though it may repeat a refusal that
 * Python has made. Whatever it does not fully recognise goes to Python unchanged, before a byte of
 * it has been forwarded.
 *
 * A client is a plain C struct until Python needs objects for it. From then on its state is in the
 * slots of those objects, which this code reads and writes in place.
 *
 * Each header says what its file offers, and there are no circular includes. These are the layers,
 * from the top:
 *
 *     event_loop                   waits in epoll, and dispatches the reactor's events
 *     clients/                     serves the clients for which Python has no objects
 *     claims                       continues exchanges that have waited for the cluster
 *     http1_exchange, http2/       read requests from clients, and send them responses
 *     websocket, tunnel            start tunnels and copy their bytes
 *     plan/                        carries out what Python has decided about a request
 *     backend/                     sends requests to backends, and reads responses
 *     timeouts, back_pressure      check long exchanges, and wait for slow peers
 *     exchange, in_flight          hold the state of exchanges
 *     sockets, tls, tls_callbacks  read and write connections
 *     structs/, slots              hold the state that is shared with Python
 *     python_objects               gives access to Python's objects
 *     span, writer, *syntax        parse and compose bytes
 */

#include "event_loop.h"
#include "http1_syntax.h"
#include "http2/hpack_syntax.h"
#include "clients/clients.h"
#include "clients/http_opening.h"
#include "plan/steps.h"
#include "python_objects.h"
#include "tls.h"
#include "tls_callbacks.h"

static PyMethodDef module_methods[] = {
    {"use_openssl", use_openssl, METH_O, NULL},
    {"tls_callbacks", tls_callbacks, METH_NOARGS, NULL},
    {NULL, NULL, 0, NULL},
};

static struct PyModuleDef module = {
    PyModuleDef_HEAD_INIT,
    .m_name = "meshlb.proxy._fast_path",
    .m_doc = "Ordinary exchanges, in C; see `meshlb.proxy.fast_path.loading`.",
    .m_size = -1,
    .m_methods = module_methods,
};

/* The shared library exports only this function and `PyInit__structs`. */
PyMODINIT_FUNC PyInit__fast_path(void);

PyMODINIT_FUNC
PyInit__fast_path(void)
{
    init_char_classes();
    if (import_constants() < 0 || find_slots() < 0 || check_enums() < 0)
        return NULL;
    fill_hpack_tables();
    PyObject *new_module = PyModule_Create(&module);
    if (new_module == NULL || PyModule_AddType(new_module, &FastPath_Type) < 0 ||
        PyType_Ready(&Native_Type) < 0 || PyType_Ready(&NativeClients_Type) < 0 ||
        PyType_Ready(&HttpClient_Type) < 0 || PyModule_AddType(new_module, &TlsRecords_Type) < 0) {
        Py_XDECREF(new_module);
        return NULL;
    }
    return new_module;
}
