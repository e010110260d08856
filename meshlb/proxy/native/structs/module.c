/* Makes a Python type of each struct, in a second module of this library.
 *
 * Python's classes derive from these types, so they cannot be in `_fast_path`, which imports those
 * classes.
 */

#include "all.h"

#include <structmember.h>

typedef struct {
    const char *name;
    Py_ssize_t offset;
    PyTypeObject *type; /* The type of an object; NULL: any. */
    int storage;        /* As the type of a `PyMemberDef`. */
    int may_be_none;
} StructField;

#define float_STORAGE NULL, T_DOUBLE, 0
#define int_STORAGE NULL, T_LONGLONG, 0
#define bool_STORAGE NULL, T_BOOL, 0
#define bytes_STORAGE &PyBytes_Type, T_OBJECT_EX, 0
#define bytearray_STORAGE &PyByteArray_Type, T_OBJECT_EX, 0
#define str_STORAGE &PyUnicode_Type, T_OBJECT_EX, 0
#define list_STORAGE &PyList_Type, T_OBJECT_EX, 0
#define dict_STORAGE &PyDict_Type, T_OBJECT_EX, 0
#define set_STORAGE &PySet_Type, T_OBJECT_EX, 0
#define tuple_STORAGE &PyTuple_Type, T_OBJECT_EX, 0
#define tuple_or_none_STORAGE &PyTuple_Type, T_OBJECT_EX, 1
#define memoryview_STORAGE &PyMemoryView_Type, T_OBJECT_EX, 0
#define object_STORAGE NULL, T_OBJECT_EX, 0

typedef struct {
    PyTypeObject type;
    StructField *fields; /* The last one has no name. */
} StructType;

static const StructField *
fields_of_struct(PyObject *self)
{
    PyTypeObject *type = Py_TYPE(self);
    while (type->tp_flags & Py_TPFLAGS_HEAPTYPE)
        type = type->tp_base;
    return ((StructType *)type)->fields;
}

static PyObject **
object_in_struct(PyObject *self, const StructField *field)
{
    return (PyObject **)((char *)self + field->offset);
}

static PyObject *
get_struct_field(PyObject *self, void *closure)
{
    const StructField *field = closure;
    PyObject *value = *object_in_struct(self, field);
    return value != NULL ? Py_NewRef(value)
                         : PyErr_Format(PyExc_AttributeError, "%s.%s has not been set",
                                        Py_TYPE(self)->tp_name, field->name);
}

static int
set_struct_field(PyObject *self, PyObject *value, void *closure)
{
    const StructField *field = closure;
    if (value == NULL ||
        !(value == Py_None ? field->may_be_none : PyObject_TypeCheck(value, field->type))) {
        PyErr_Format(PyExc_TypeError, "expected %s for %s.%s, but found %s", field->type->tp_name,
                     Py_TYPE(self)->tp_name, field->name,
                     value == NULL ? "nothing" : Py_TYPE(value)->tp_name);
        return -1;
    }
    Py_XSETREF(*object_in_struct(self, field), Py_NewRef(value));
    return 0;
}

static int
traverse_struct(PyObject *self, visitproc visit, void *arg)
{
    for (const StructField *field = fields_of_struct(self); field->name != NULL; field++)
        if (field->storage == T_OBJECT_EX)
            Py_VISIT(*object_in_struct(self, field));
    return 0;
}

static int
clear_struct(PyObject *self)
{
    for (const StructField *field = fields_of_struct(self); field->name != NULL; field++)
        if (field->storage == T_OBJECT_EX)
            Py_CLEAR(*object_in_struct(self, field));
    return 0;
}

static void
free_struct(PyObject *self)
{
    PyObject_GC_UnTrack(self);
    clear_struct(self);
    Py_TYPE(self)->tp_free(self);
}

/* Completes `made`, whose tables of attributes are empty, and adds it; -1 with an exception. */
static int
add_struct_type(PyObject *to, StructType *made)
{
    PyMemberDef *member = made->type.tp_members;
    PyGetSetDef *checked = made->type.tp_getset;
    for (StructField *field = made->fields; field->name != NULL; field++) {
        if (field->type == NULL)
            *member++ = (PyMemberDef){field->name, field->storage, field->offset, 0, NULL};
        else
            *checked++ =
                (PyGetSetDef){field->name, get_struct_field, set_struct_field, NULL, field};
    }
    made->type.tp_flags |= Py_TPFLAGS_DEFAULT | Py_TPFLAGS_BASETYPE | Py_TPFLAGS_HAVE_GC;
    made->type.tp_new = PyBaseObject_Type.tp_new;
    made->type.tp_traverse = traverse_struct;
    made->type.tp_clear = clear_struct;
    made->type.tp_dealloc = free_struct;
    return PyModule_AddType(to, &made->type);
}

#define DESCRIBE_FIELD(type, name) {#name, offsetof(Described, name), type##_STORAGE},
#define DEFINE_TYPE(Name, module) \
    static StructType *Name##_type(void) \
    { \
        typedef Name Described; \
        static StructField fields[] = {Name##_FIELDS(DESCRIBE_FIELD){0}}; \
        static PyMemberDef members[sizeof(fields) / sizeof(*fields)]; \
        static PyGetSetDef checked[sizeof(fields) / sizeof(*fields)]; \
        static StructType made = { \
            {PyVarObject_HEAD_INIT(NULL, 0).tp_name = "meshlb.proxy._structs." #Name, \
             .tp_basicsize = sizeof(Name), .tp_members = members, .tp_getset = checked}, \
            fields}; \
        return &made; \
    }
STRUCTS(DEFINE_TYPE)

static struct PyModuleDef structs_module = {
    PyModuleDef_HEAD_INIT,
    .m_name = "meshlb.proxy._structs",
    .m_doc = "The bases of the classes whose state C works on; see `meshlb.native.c_struct`.",
    .m_size = -1,
};

PyMODINIT_FUNC PyInit__structs(void);

PyMODINIT_FUNC
PyInit__structs(void)
{
#define LIST_TYPE(Name, module) Name##_type(),
    StructType *all[] = {STRUCTS(LIST_TYPE) NULL};
    PyObject *made = PyModule_Create(&structs_module);
    for (StructType **each = all; made != NULL && *each != NULL; each++)
        if (add_struct_type(made, *each) < 0)
            Py_CLEAR(made);
    return made;
}
