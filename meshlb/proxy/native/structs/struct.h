/* Structs that C defines, and that Python sees as attributes; see `c_struct` in `meshlb/native.py`.
 *
 * `Name_FIELDS` lists the fields with their types in Python, and the class `Name` says what they
 * mean. Python cannot store a value of another type, or delete one that has a type. A field for an
 * object owns a reference, and is NULL until Python has set it.
 */

#pragma once

#include "../prelude.h"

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

static inline void *
instance_of(PyObject *class, void *object)
{
    (void)class;
    assert(PyObject_TypeCheck((PyObject *)object, (PyTypeObject *)class));
    return object;
}

/* Returns the struct of an object of the class `Name`. */
#define AS(Name, object) ((Name *)instance_of(Name##_class, object))
