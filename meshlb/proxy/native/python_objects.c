/* Looks up the constants, classes and slots of meshlb's Python code; see `python_objects.h`. */

#include "python_objects.h"

#include "http1_syntax.h"

#include <structmember.h>

#define DEFINE_LIMIT(type, name, module) type name;
LIMITS(DEFINE_LIMIT)

#define DEFINE_OBJECT(name, module) PyObject *name##_OBJECT;
OBJECTS(DEFINE_OBJECT)

#define DEFINE_CLASS(owner, name, module) PyObject *owner##_class;
CLASSES(DEFINE_CLASS)
#define DEFINE_STRUCT_CLASS(Name, module) PyObject *Name##_class;
STRUCTS(DEFINE_STRUCT_CLASS)
PyObject *socket_class, *ssl_class;

/* Returns a new reference to `name` in `module`, or NULL with an exception set. */
static PyObject *
import_attribute(const char *module, const char *name)
{
    PyObject *imported = PyImport_ImportModule(module);
    PyObject *value = imported == NULL ? NULL : PyObject_GetAttrString(imported, name);
    Py_XDECREF(imported);
    return value;
}

/* Stores the Python number `name` of `module` in `*number`. Returns 0, or -1 with an exception set.
 */
static int
import_number(const char *module, const char *name, double *number)
{
    PyObject *value = import_attribute(module, name);
    *number = value == NULL ? -1 : PyFloat_AsDouble(value);
    Py_XDECREF(value);
    return PyErr_Occurred() ? -1 : 0;
}

int
import_constants(void)
{
#define IMPORT_OBJECT(name, module) \
    if ((name##_OBJECT = import_attribute("meshlb." module, #name)) == NULL) \
        return -1;
    OBJECTS(IMPORT_OBJECT)

    double number;
#define IMPORT_LIMIT(type, name, module) \
    if (import_number("meshlb." module, #name, &number) < 0) \
        return -1; \
    name = (type)number;
    LIMITS(IMPORT_LIMIT)

    /* The HTTP/1.1 parser does not include the header that declares these two. */
    head_limits.fields_max = FIELDS_MAX;
    head_limits.session_bytes_max = SESSION_CACHE_KEY_BYTES_MAX;
    return 0;
}

SlotOffsets offsets;

/* Stores the offset of the slot `name` of the class `type`, and has Python check that the slot's
 * annotation fits `expected_annotation`. Returns 0, or -1 with an exception set.
 */
static int
find_slot(PyObject *type, const char *name, const char *expected_annotation, Py_ssize_t *offset)
{
    PyObject *descriptor = PyObject_GetAttrString(type, name);
    if (descriptor == NULL)
        return -1;
    if (!Py_IS_TYPE(descriptor, &PyMemberDescr_Type)) {
        PyErr_Format(PyExc_TypeError, "%R has no slot %s", type, name);
        Py_DECREF(descriptor);
        return -1;
    }
    *offset = ((PyMemberDescrObject *)descriptor)->d_member->offset;
    Py_DECREF(descriptor);
    return discard_result(
        PyObject_CallFunction(check_type_OBJECT, "Oss", type, name, expected_annotation));
}

/* Fetches the Python classes that are based on the structs in `structs/`, and has Python check
 * their fields. Returns 0, or -1 with an exception set.
 */
static int
find_structs(void)
{
/* A struct's fields are listed in one string, as in "at:float level:float ". */
#define AS_TEXT(type, name) #name ":" #type " "
#define LIST_STRUCT(Name, module) {&Name##_class, "meshlb." module, #Name, Name##_FIELDS(AS_TEXT)},
    const struct {
        PyObject **class;
        const char *module, *name, *fields;
    } structs[] = {STRUCTS(LIST_STRUCT)};
    for (size_t i = 0; i < Py_ARRAY_LENGTH(structs); i++) {
        PyObject *class = *structs[i].class = import_attribute(structs[i].module, structs[i].name);
        if (class == NULL || discard_result(PyObject_CallFunction(check_struct_OBJECT, "Os", class,
                                                                  structs[i].fields)) < 0)
            return -1;
    }
    return 0;
}

int
find_slots(void)
{
#define IMPORT_CLASS(owner, name, module) \
    if ((owner##_class = import_attribute("meshlb." module, #name)) == NULL) \
        return -1;
    CLASSES(IMPORT_CLASS)

#define FIND_SLOT(owner, name, type) \
    if (find_slot(owner##_class, #name, #type, &offsets.owner##_##name) < 0) \
        return -1;
    SLOTS(FIND_SLOT)
    /* This class is private to CPython. If it is missing, Python instead of C reads and writes TLS;
     * see `net.tls.ssl_internals`.
     */
    if ((ssl_class = import_attribute("_ssl", "_SSLSocket")) == NULL)
        PyErr_Clear();
    socket_class = import_attribute("socket", "socket");
    return socket_class == NULL ? -1 : find_structs();
}

int
set_number(PyObject *object, Py_ssize_t offset, double value)
{
    PyObject *number = PyFloat_FromDouble(value);
    if (number == NULL)
        return -1;
    set_slot(object, offset, number);
    Py_DECREF(number);
    return 0;
}

int
set_integer(PyObject *object, Py_ssize_t offset, long long value)
{
    PyObject *integer = PyLong_FromLongLong(value);
    if (integer == NULL)
        return -1;
    set_slot(object, offset, integer);
    Py_DECREF(integer);
    return 0;
}

PyObject *
look_up(PyObject *dict, const char *key_start, size_t size)
{
    PyObject *key = PyBytes_FromStringAndSize(key_start, size);
    PyObject *found = key == NULL ? NULL : PyDict_GetItemWithError(dict, key);
    Py_XDECREF(key);
    return found;
}

/* The size of the cache in `interned`: a prime far above the number of names. Two names with the
 * same index replace each other.
 */
#define NAME_CACHE_SIZE 1021

/* Returns a new reference to the interned Python string for `literal`, or NULL with an exception
 * set. The strings are cached by the literal's address.
 */
static PyObject *
interned(const char *literal)
{
    static struct {
        const char *literal;
        PyObject *string;
    } cache[NAME_CACHE_SIZE];
    size_t index = (uintptr_t)literal % NAME_CACHE_SIZE;
    if (cache[index].string == NULL || cache[index].literal != literal) {
        cache[index].literal = literal;
        Py_XSETREF(cache[index].string, PyUnicode_InternFromString(literal));
    }
    return Py_XNewRef(cache[index].string);
}

PyObject *
get_attribute(PyObject *object, const char *name)
{
    PyObject *string = interned(name);
    PyObject *value = string == NULL ? NULL : PyObject_GetAttr(object, string);
    Py_XDECREF(string);
    return value;
}

int
set_attribute(PyObject *object, const char *name, PyObject *value)
{
    PyObject *string = interned(name);
    int result = string == NULL ? -1 : PyObject_SetAttr(object, string, value);
    Py_XDECREF(string);
    return result;
}

PyObject *
call_method(PyObject *object, const char *name, const char *format, ...)
{
    if (object == NULL) /* This reports the error that has left the caller without an object. */
        return PyObject_CallMethod(NULL, name, NULL);

    va_list values;
    va_start(values, format);
    PyObject *arguments = format == NULL ? PyTuple_New(0) : Py_VaBuildValue(format, values);
    va_end(values);

    PyObject *method = arguments == NULL ? NULL : get_attribute(object, name);
    PyObject *result = NULL;
    /* A format with a single value gives that value, and not a tuple of arguments. */
    if (method != NULL)
        result = PyTuple_Check(arguments) ? PyObject_Call(method, arguments, NULL)
                                          : PyObject_CallOneArg(method, arguments);
    Py_XDECREF(method);
    Py_XDECREF(arguments);
    return result;
}
