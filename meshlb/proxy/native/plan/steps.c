/* Verifies at import that C and Python agree on the enums of `steps.h`. */
#include "steps.h"

#include "../python_objects.h"

/* Checks that the Python enum `enum_class` has the members in `names`, which are separated by
 * spaces. Returns 0, or -1 with an exception set.
 */
static int
check_enum(PyObject *enum_class, const char *names)
{
    PyObject *members = PyObject_GetAttrString(enum_class, "__members__");
    PyObject *python_names = members == NULL ? NULL : PySequence_List(members);
    PyObject *text = python_names == NULL ? NULL : PyUnicode_FromString(names);
    PyObject *c_names = text == NULL ? NULL : PyUnicode_Split(text, NULL, -1);
    if (c_names != NULL && PyObject_RichCompareBool(c_names, python_names, Py_EQ) == 0)
        PyErr_Format(PyExc_TypeError, "%R has %R, but the C code knows %R", enum_class,
                     python_names, c_names);
    Py_XDECREF(members);
    Py_XDECREF(python_names);
    Py_XDECREF(text);
    Py_XDECREF(c_names);
    return PyErr_Occurred() ? -1 : 0;
}

int
check_enums(void)
{
#define AS_NAME(name) #name " "
    int failed = check_enum(Do_OBJECT, STEPS(AS_NAME)) < 0 ||
                 check_enum(Fact_OBJECT, FACTS(AS_NAME)) < 0 ||
                 check_enum(Escape_OBJECT, ESCAPES(AS_NAME)) < 0 ||
                 check_enum(Count_OBJECT, COUNTS(AS_NAME)) < 0;
    return failed ? -1 : 0;
}
