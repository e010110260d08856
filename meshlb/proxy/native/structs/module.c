/* Makes a Python type for each struct in `all.h`, in a second module of this shared library.
 *
 * Python's classes derive from these types. So the types cannot be in the module `_fast_path`,
 * which imports those classes.
 */

#include "all.h"

#include <structmember.h>

/* The description of one field of a struct. */
typedef struct {
    const char *name;
    Py_ssize_t offset;
    PyTypeObject *type; /* The class that a value must have; NULL for a C scalar, or any object. */
    int storage;        /* How it is stored: a type code of `PyMemberDef`, such as T_DOUBLE. */
    int may_be_none;
} StructField;

/* For each Python type of a field, the last three members of its `StructField`. */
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
    StructField *fields; /* The array ends with an entry whose name is NULL. */
} StructType;

static const StructField *
fields_of_struct(PyObject *self)
{
    /* The class of `self` may be a Python subclass. The struct's type is its first static base. */
    PyTypeObject *type = Py_TYPE(self);
    while (type->tp_flags & Py_TPFLAGS_HEAPTYPE)
        type = type->tp_base;
    return ((StructType *)type)->fields;
}

/* Returns the address of a field that holds an object. */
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

/* Sets a field after checking the type of `value`. Deleting the field, which Python asks for with
 * NULL, is refused.
 */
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

/* Fills in the attribute tables and the methods of `struct_type`, and adds the type to the module
 * `target_module`. Returns 0, or -1 with an exception set.
 */
static int
add_struct_type(PyObject *target_module, StructType *struct_type)
{
    PyMemberDef *member = struct_type->type.tp_members;
    PyGetSetDef *getset = struct_type->type.tp_getset;
    /* A field whose class has to be checked gets a getter and a setter; the others are plain
     * members.
     */
    for (StructField *field = struct_type->fields; field->name != NULL; field++) {
        if (field->type == NULL)
            *member++ = (PyMemberDef){field->name, field->storage, field->offset, 0, NULL};
        else
            *getset++ = (PyGetSetDef){field->name, get_struct_field, set_struct_field, NULL, field};
    }
    struct_type->type.tp_flags |= Py_TPFLAGS_DEFAULT | Py_TPFLAGS_BASETYPE | Py_TPFLAGS_HAVE_GC;
    struct_type->type.tp_new = PyBaseObject_Type.tp_new;
    struct_type->type.tp_traverse = traverse_struct;
    struct_type->type.tp_clear = clear_struct;
    struct_type->type.tp_dealloc = free_struct;
    return PyModule_AddType(target_module, &struct_type->type);
}

/* DEFINE_TYPE defines a function `Name_type()`, which returns the struct's type with empty
 * attribute tables. `add_struct_type` completes it.
 */
#define DESCRIBE_FIELD(type, name) {#name, offsetof(Described, name), type##_STORAGE},
#define DEFINE_TYPE(Name, module) \
    static StructType *Name##_type(void) \
    { \
        typedef Name Described; \
        static StructField fields[] = {Name##_FIELDS(DESCRIBE_FIELD){0}}; \
        static PyMemberDef members[sizeof(fields) / sizeof(*fields)]; \
        static PyGetSetDef getsets[sizeof(fields) / sizeof(*fields)]; \
        static StructType struct_type = { \
            {PyVarObject_HEAD_INIT(NULL, 0).tp_name = "meshlb.proxy._structs." #Name, \
             .tp_basicsize = sizeof(Name), .tp_members = members, .tp_getset = getsets}, \
            fields}; \
        return &struct_type; \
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
    StructType *struct_types[] = {STRUCTS(LIST_TYPE) NULL};
    PyObject *new_module = PyModule_Create(&structs_module);
    for (StructType **struct_type = struct_types; new_module != NULL && *struct_type != NULL;
         struct_type++)
        if (add_struct_type(new_module, *struct_type) < 0)
            Py_CLEAR(new_module);
    return new_module;
}
