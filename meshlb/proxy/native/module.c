/* The fast path: ordinary exchanges, from socket to socket without Python code.
 *
 * `fast_path/loading.py` says which exchanges are ordinary. One rule keeps this code and Python in
 * agreement: this code never refuses or repairs anything, though it may repeat a refusal. Whatever
 * it does not recognise in full goes to Python as it came, before a byte of it has been forwarded.
 *
 * A client is a struct until Python needs objects for it. From then on its state is in their slots,
 * which are read and written in place.
 *
 * Each header says what its file offers, and no files include each other in a circle. From the top:
 *
 *     event_loop                         takes the events of a reactor
 *     clients/                             has the clients for which Python has no objects
 *     claims                             continues with exchanges that have waited for the cluster
 *     http1_exchange, http2/             read from clients and answer them
 *     websocket, tunnel                  begin tunnels and copy their bytes
 *     plan/                              carries out what Python has decided about a request
 *     backend/                           sends requests and reads responses
 *     timeouts, back_pressure            keep exchanges that last, or wait for a slow peer
 *     exchange, in_flight                hold the state of exchanges
 *     sockets, tls, tls_callbacks        read and write connections
 *     structs/, slots                    hold the state that Python works on too
 *     python_objects                     gives access to Python's objects
 *     span, writer, *syntax              parse and compose bytes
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

/* The library exports only this and `PyInit__structs`. */
PyMODINIT_FUNC PyInit__fast_path(void);

PyMODINIT_FUNC
PyInit__fast_path(void)
{
    fill_kinds();
    if (import_constants() < 0 || find_slots() < 0 || check_enums() < 0)
        return NULL;
    fill_hpack_tables();
    PyObject *made = PyModule_Create(&module);
    if (made == NULL || PyModule_AddType(made, &FastPath_Type) < 0 ||
        PyType_Ready(&Native_Type) < 0 || PyType_Ready(&NativeClients_Type) < 0 ||
        PyType_Ready(&HttpClient_Type) < 0 || PyModule_AddType(made, &TlsRecords_Type) < 0) {
        Py_XDECREF(made);
        return NULL;
    }
    return made;
}
