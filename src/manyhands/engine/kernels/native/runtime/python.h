// The functions of CPython that the walker calls. Python hands over their addresses, so the library needs neither its
// headers nor an import library, and knows the layout of no object. All are in the stable ABI.
#pragma once
#include <cstddef>
#include <cstdint>

using Object = struct PyObject *;
using Size = intptr_t;

struct PyMethodDef {
    const char *name;
    Object (*function)(Object self, const Object *arguments, Size count);
    int flags;
    const char *doc;
};
constexpr int METH_FASTCALL = 0x80, Py_EQ = 2;

#define PYTHON_FUNCTIONS(X)                                                                                            \
    X(void, Py_IncRef, Object)                                                                                         \
    X(void, Py_DecRef, Object)                                                                                         \
    X(Object, PyObject_Vectorcall, Object, const Object *, size_t, Object)                                             \
    X(Object, PyObject_CallObject, Object, Object)                                                                     \
    X(Object, PyObject_GetAttr, Object, Object)                                                                        \
    X(int, PyObject_SetAttr, Object, Object, Object)                                                                   \
    X(Object, PyObject_GetItem, Object, Object)                                                                        \
    X(int, PyObject_SetItem, Object, Object, Object)                                                                   \
    X(int, PyObject_IsTrue, Object)                                                                                    \
    X(int, PyObject_RichCompareBool, Object, Object, int)                                                              \
    X(Size, PyObject_Size, Object)                                                                                     \
    X(Object, PyObject_Type, Object)                                                                                   \
    X(Object, PyNumber_Add, Object, Object)                                                                            \
    X(Object, PySequence_GetItem, Object, Size)                                                                        \
    X(int, PySequence_Contains, Object, Object)                                                                        \
    X(Object, PyList_New, Size)                                                                                        \
    X(Object, PyList_GetItem, Object, Size)                                                                            \
    X(int, PyList_SetItem, Object, Size, Object)                                                                       \
    X(Object, PyTuple_New, Size)                                                                                       \
    X(int, PyTuple_SetItem, Object, Size, Object)                                                                      \
    X(Object, PyTuple_GetItem, Object, Size)                                                                           \
    X(int, PyDict_Next, Object, Size *, Object *, Object *)                                                            \
    X(char *, PyBytes_AsString, Object)                                                                                \
    X(Object, PyLong_FromLongLong, long long)                                                                          \
    X(long long, PyLong_AsLongLong, Object)                                                                            \
    X(double, PyFloat_AsDouble, Object)                                                                                \
    X(Object, PyErr_Occurred, void)                                                                                    \
    X(int, PyErr_BadArgument, void)                                                                                    \
    X(void *, PyEval_SaveThread, void)                                                                                 \
    X(void, PyEval_RestoreThread, void *)                                                                              \
    X(Object, PyCFunction_NewEx, PyMethodDef *, Object, Object)

struct Python {
#define DECLARE(result, name, ...) result (*name)(__VA_ARGS__);
    PYTHON_FUNCTIONS(DECLARE)
#undef DECLARE
    // In the order of `_OBJECTS` in walker.py.
    Object None, True, False, tuple, list, slice, float_, slice_fields[3];
};
