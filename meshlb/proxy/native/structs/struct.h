/* Defines structs whose fields Python sees as attributes of a class; see `c_struct` in
 * `meshlb/native.py`.
 *
 * A macro `Name_FIELDS(F)` lists the fields, each as `F(type in Python, name)`, and `STRUCT(Name)`
 * declares the struct. The Python class `Name` documents what the fields mean.
 *
 * Python cannot store a value of another type in a field, nor delete a field that has a type. A
 * field for an object owns a reference, and is NULL until Python has set it.
 */

#pragma once

#include "../prelude.h"

/* The C type for each Python type that a field may have. */
typedef double float_field;
typedef long long int_field;
typedef char bool_field;
typedef PyObject *bytes_field, *bytearray_field, *str_field, *list_field, *dict_field, *tuple_field,
    *tuple_or_none_field, *set_field, *memoryview_field, *object_field;

#define DECLARE_FIELD(type, name) type##_field name;
#define STRUCT(Name) \
    extern PyObject *Name##_class; \
    typedef struct { \
        PyObject_HEAD \
        Name##_FIELDS(DECLARE_FIELD) \
    } Name

/* Returns `object`, after asserting that it is an instance of `class`. */
static inline void *
instance_of(PyObject *class, void *object)
{
    (void)class; /* It is unused if assertions are compiled out. */
    assert(PyObject_TypeCheck((PyObject *)object, (PyTypeObject *)class));
    return object;
}

/* Casts a Python object of the class `Name` to its struct. */
#define AS(Name, object) ((Name *)instance_of(Name##_class, object))
