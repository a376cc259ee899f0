// Walks a table: the guards, copies, pauses and hand-overs that Python has planned for a step.
//
// `engine/kernels/bindings/walker.py` writes the words, and says what each operation does. A null object or a
// negative truth value means that a Python exception is set.
#include <cstring>
#include <utility>

#include "runtime/python.h"
#include "runtime/system.h"

using Word = int64_t;
struct Block;
struct Head;
EXPORT void mh_copy_blocks(const Block *);
EXPORT int mh_compare_blocks(const Block *);
EXPORT int mh_run_program(const Head *, int threads, void *generator);
EXPORT void mh_update(int64_t rule, void *roots, const void *entries, int64_t count, const void *addresses,
                      const void *options, int threads);

namespace {

Python py;

// The lowest two bits of a word. An operation's word also has its length, and its operands follow.
enum Tag { CONSTANT, OPERATION, INTEGER, VARIABLE };
enum Operation {
    // These give an object.
    CALL,
    APPLY,
    GET,
    ITEM,
    EACH,
    LIST,
    TUPLE,
    CHOOSE,
    DO,
    // These give a truth value.
    ALL,
    ANY,
    NOT,
    IS,
    EQUAL,
    SAME,
    CONTAINS,
    YIELDS,
    FITS,
    HOLDS,
    SAME_BYTES,
    SAME_BLOCKS,
    RUN,
    // These have an effect, and count as true.
    LET,
    SET,
    ADD,
    PUT,
    COPY,
    COPY_BLOCKS,
    UPDATE,
};
constexpr int MAX_VARIABLES = 64, MAX_OPERANDS = 12;

Tag get_tag(const Word *word) { return Tag(*word & 3); }
Operation get_operation(const Word *word) { return Operation(*word >> 2 & 63); }
const Word *skip(const Word *word) { return word + (get_tag(word) == OPERATION ? *word >> 8 : 1); }

// A reference that is released at the end of its scope. The table itself keeps its constants alive.
class Reference {
    Object object = nullptr;
    bool is_owned = false;

  public:
    Reference() = default;
    explicit Reference(Object object, bool is_owned = true) : object(object), is_owned(is_owned && object) {}
    Reference(Reference &&other) : object(other.object), is_owned(other.is_owned) { other.is_owned = false; }
    Reference &operator=(Reference &&other) {
        const Reference old(object, is_owned);
        object = other.object;
        is_owned = other.is_owned;
        other.is_owned = false;
        return *this;
    }
    ~Reference() {
        if (is_owned) py.Py_DecRef(object);
    }
    operator Object() const { return object; }
    bool disown() { return std::exchange(is_owned, false); }
    Object release() {
        if (!disown()) py.Py_IncRef(object);
        return object;
    }
};

Reference borrow(Object object) { return Reference(object, false); }
Reference hold(Object object) { return Reference(borrow(object).release()); }

void release_each(const Object *objects, uint64_t mask) {
    for (; mask; mask &= mask - 1) py.Py_DecRef(objects[__builtin_ctzll(mask)]);
}

int is_true(Object x) { return !x ? -1 : x == py.True ? 1 : x == py.False || x == py.None ? 0 : py.PyObject_IsTrue(x); }

int is_same(Object x, Object constant) {
    if (!x || !constant) return -1;
    if (x == constant) return 1;
    const Reference kind(py.PyObject_Type(constant));
    if (Reference(py.PyObject_Type(x)) != kind) return 0;
    if (kind == py.float_) {
        const double numbers[] = {py.PyFloat_AsDouble(x), py.PyFloat_AsDouble(constant)};
        return !std::memcmp(numbers, numbers + 1, sizeof(double));
    }
    int result = 1;
    if (kind == py.slice) {
        for (Object name : py.slice_fields)
            if (result > 0)
                result =
                    is_same(Reference(py.PyObject_GetAttr(x, name)), Reference(py.PyObject_GetAttr(constant, name)));
        return result;
    }
    if (kind != py.tuple && kind != py.list) return py.PyObject_RichCompareBool(x, constant, Py_EQ);
    const Size size = py.PyObject_Size(constant);
    result = size == py.PyObject_Size(x);
    for (Size i = 0; result > 0 && i < size; i++)
        result = is_same(Reference(py.PySequence_GetItem(x, i)), Reference(py.PySequence_GetItem(constant, i)));
    return result;
}

// Calls a function on the items at one index of one or two lists.
Reference call_on_items(Object function, const Object *lists, int count, Size index) {
    Reference held[2];
    Object items[2];
    for (int i = 0; i < count; i++)
        if (!(items[i] = held[i] = hold(py.PyList_GetItem(lists[i], index)))) return {};
    return Reference(py.PyObject_Vectorcall(function, items, count, nullptr));
}

Reference map_lists(Object function, const Object *lists, int count) {
    const Size size = py.PyObject_Size(lists[0]);
    Reference results(size < 0 ? nullptr : py.PyList_New(size));
    // The garbage collector may show the list to other code meanwhile.
    for (Size i = 0; results && i < size; i++) py.PyList_SetItem(results, i, borrow(py.None).release());
    for (Size i = 0; results && i < size; i++) {
        Reference result = call_on_items(function, lists, count, i);
        if (!result || py.PyList_SetItem(results, i, result.release())) return {};
    }
    return results;
}

int yields(Object function, Object items, Object expected) {
    const Size size = py.PyObject_Size(items);
    int result = size < 0 ? -1 : 1;
    for (Size i = 0; result > 0 && i < size; i++) {
        const Reference x = call_on_items(function, &items, 1, i);
        const Reference wanted = hold(x ? py.PyList_GetItem(expected, i) : nullptr);
        result = !wanted ? -1 : wanted == py.None ? x == py.None : py.PyObject_RichCompareBool(x, wanted, Py_EQ);
    }
    return result;
}

int fits_slot(Object x, Object slots, const Word *slot) {
    if (!x) return -1;
    if (get_tag(slot) != INTEGER) return 1;
    const Word number = *slot >> 2;
    const Reference value = hold(py.PyList_GetItem(slots, number < 0 ? ~number : number));
    return !value ? -1 : number < 0 ? is_same(x, value) : x == value;
}

// `pairs` has a key and a slot for each item: indices for a sequence, or the names of a dict in their order.
int fits(Object container, Object slots, const Word *pairs, const Word *end) {
    const Size size = py.PyObject_Size(container);
    int result = size < 0 ? -1 : 2 * size == end - pairs;
    for (Size position = 0; result > 0 && pairs < end; pairs += 2) {
        Object key, x;
        if (get_tag(pairs) == INTEGER) {
            result = fits_slot(Reference(py.PySequence_GetItem(container, *pairs >> 2)), slots, pairs + 1);
        } else if ((result = py.PyDict_Next(container, &position, &key, &x))) {
            const Reference held = hold(x);
            result = is_same(key, (Object)*pairs);
            if (result > 0) result = fits_slot(held, slots, pairs + 1);
        }
    }
    return result;
}

bool holds(Object dict, const Word *pairs, const Word *end) {
    Object key, x;
    for (Size position = 0; py.PyDict_Next(dict, &position, &key, &x); pairs += 2)
        if (pairs == end || key != (Object)pairs[0] || x != (Object)pairs[1]) return false;
    return pairs == end;
}

// One call of a table.
struct Walk {
    // The caller keeps the arguments alive, which are never assigned to. A bit says that a further variable is set.
    const Object *arguments;
    Size argument_count;
    uint64_t assigned = 0;
    Object variables[MAX_VARIABLES];

    Walk(const Object *arguments, Size count) : arguments(arguments), argument_count(count) {}
    ~Walk() { release_each(variables, assigned); }

    // The values of at most N operands.
    template <int N> struct Operands {
        Object values[N];
        unsigned owned = 0;
        int count = 0;
        bool has_failed = false;
        const Word *rest;

        Operands(Walk &walk, const Word *word) : rest(word + 1) {
            for (const Word *end = skip(word); rest < end && count < N && !has_failed; rest = skip(rest), count++) {
                Reference x = walk.evaluate(rest);
                owned |= unsigned(x.disown()) << count;
                has_failed = !(values[count] = x);
            }
        }
        Operands(const Operands &) = delete;
        ~Operands() { release_each(values, owned); }
        Object operator[](int index) const { return values[index]; }
    };

    Reference evaluate(const Word *word) {
        const Word number = *word >> 2;
        if (get_tag(word) == CONSTANT) return borrow((Object)*word);
        if (get_tag(word) == OPERATION) return compute(word);
        if (get_tag(word) == INTEGER) return Reference(py.PyLong_FromLongLong(number));
        if (number < argument_count) return borrow(arguments[number]);
        return assigned >> number & 1 ? hold(variables[number]) : borrow(py.None);
    }

    int assign(Word number, Reference value) {
        if (!value) return -1;
        const Reference old(assigned >> number & 1 ? variables[number] : nullptr);
        variables[number] = value.release();
        assigned |= uint64_t(1) << number;
        return 1;
    }

    __attribute__((noinline)) Reference compute(const Word *word) {
        const Operation operation = get_operation(word);
        const Word *operand = word + 1, *end = skip(word);
        if (operation >= ALL) {
            const int truth = test(word);
            return borrow(truth < 0 ? nullptr : truth ? py.True : py.False);
        }
        if (operation == CHOOSE) {
            const int truth = test(operand);
            return truth < 0 ? Reference() : evaluate(truth ? skip(operand) : skip(skip(operand)));
        }
        if (operation == DO) {
            Reference last = borrow(py.None);
            for (; last && operand < end; operand = skip(operand)) {
                last = Reference();  // a row may count references
                last = evaluate(operand);
            }
            return last;
        }
        const Operands<MAX_OPERANDS> x(*this, word);
        if (x.has_failed) return {};
        switch (operation) {
        case CALL:
            return Reference(py.PyObject_Vectorcall(x[0], x.values + 1, x.count - 1, nullptr));
        case APPLY:
            return Reference(py.PyObject_CallObject(x[0], x[1]));
        case GET:
            return Reference(py.PyObject_GetAttr(x[0], x[1]));
        case ITEM:
            return Reference(py.PyObject_GetItem(x[0], x[1]));
        case EACH:
            return map_lists(x[0], x.values + 1, x.count - 1);
        default: {
            Reference items((operation == LIST ? py.PyList_New : py.PyTuple_New)(x.count));
            const auto put = operation == LIST ? py.PyList_SetItem : py.PyTuple_SetItem;
            for (int i = 0; items && i < x.count; i++) put(items, i, borrow(x[i]).release());
            return items;
        }
        }
    }

    __attribute__((noinline)) int test(const Word *word) {
        const Operation operation = get_operation(word);
        if (get_tag(word) != OPERATION || operation < ALL) return is_true(evaluate(word));
        const Word *operand = word + 1, *end = skip(word);
        switch (operation) {
        case ALL:
        case ANY: {
            const int neutral = operation == ALL;
            int truth = neutral;
            for (; truth == neutral && operand < end; operand = skip(operand)) truth = test(operand);
            return truth;
        }
        case NOT: {
            const int truth = test(operand);
            return truth < 0 ? truth : !truth;
        }
        case LET:
            return assign(*operand >> 2, evaluate(operand + 1));
        case HOLDS: {
            const Reference dict = evaluate(operand);
            return dict ? holds(dict, skip(operand), end) : -1;
        }
        case FITS: {
            const Operands<2> x(*this, word);
            return x.has_failed ? -1 : fits(x[0], x[1], x.rest, end);
        }
        case UPDATE:
            return update(Operands<7>(*this, word));
        case SAME_BYTES:
        case COPY:
        case RUN:
            return use_memory(operation, operand);
        default:
            return use_objects(operation, Operands<3>(*this, word));
        }
    }

    static int use_objects(Operation operation, const Operands<3> &x) {
        if (x.has_failed) return -1;
        switch (operation) {
        case IS:
            return x[0] == x[1];
        case EQUAL:
            return py.PyObject_RichCompareBool(x[0], x[1], Py_EQ);
        case SAME:
            return is_same(x[0], x[1]);
        case CONTAINS:
            return py.PySequence_Contains(x[0], x[1]);
        case YIELDS:
            return yields(x[0], x[1], x[2]);
        case SET:
            return py.PyObject_SetAttr(x[0], x[1], x[2]) ? -1 : 1;
        case PUT:
            return py.PyObject_SetItem(x[0], x[1], x[2]) ? -1 : 1;
        case ADD: {
            const Reference before(py.PyObject_GetAttr(x[0], x[1]));
            const Reference sum(before ? py.PyNumber_Add(before, x[2]) : nullptr);
            return !sum || py.PyObject_SetAttr(x[0], x[1], sum) ? -1 : 1;
        }
        default: {
            const Block *blocks = (const Block *)py.PyBytes_AsString(x[0]);
            if (!blocks) return -1;
            if (operation == SAME_BLOCKS) return !mh_compare_blocks(blocks);
            mh_copy_blocks(blocks);
            return 1;
        }
        }
    }

    static int update(const Operands<7> &x) {
        if (x.has_failed) return -1;
        Word numbers[4];
        const char *bytes[3];
        for (int i = 0; i < 4; i++) {
            if ((numbers[i] = py.PyLong_AsLongLong(x[i])) == -1 && py.PyErr_Occurred()) return -1;
        }
        for (int i = 0; i < 3; i++) {
            if (!(bytes[i] = py.PyBytes_AsString(x[4 + i]))) return -1;
        }
        void *thread = py.PyEval_SaveThread();
        mh_update(numbers[0], (void *)numbers[3], bytes[0], numbers[1], bytes[1], bytes[2], numbers[2]);
        py.PyEval_RestoreThread(thread);
        return 1;
    }

    int use_memory(Operation operation, const Word *operand) {
        Word x[3];
        for (Word &number : x) {
            if (get_tag(operand) == INTEGER) {
                number = *operand >> 2;
            } else {
                const Reference value = evaluate(operand);
                if (!value || ((number = py.PyLong_AsLongLong(value)) == -1 && py.PyErr_Occurred())) return -1;
            }
            operand = skip(operand);
        }
        if (operation == RUN) {
            void *thread = py.PyEval_SaveThread();
            const bool has_failed = mh_run_program((const Head *)x[0], x[1], (void *)x[2]);
            py.PyEval_RestoreThread(thread);
            return !has_failed;
        }
        if (!x[2]) return 1;
        if (!x[0] || !x[1]) return 0;  // a storage was freed
        if (operation == SAME_BYTES) return !std::memcmp((void *)x[0], (void *)x[1], x[2]);
        std::memcpy((void *)x[0], (void *)x[1], x[2]);
        return 1;
    }
};

// The first item of `table` has the words: the number of arguments, and one row.
Object walk_table(Object table, const Object *arguments, Size count) {
    const Word *words = (const Word *)py.PyBytes_AsString(py.PyTuple_GetItem(table, 0));
    if (count != words[0]) {
        py.PyErr_BadArgument();
        return nullptr;
    }
    return Walk(arguments, count).evaluate(words + 1).release();
}

PyMethodDef WALK = {"walk", walk_table, METH_FASTCALL, nullptr};

}  // namespace

#define NAME(result, name, ...) #name " "
EXPORT const char *mh_python_names() { return PYTHON_FUNCTIONS(NAME); }
EXPORT void mh_use_python(const Python *python) { py = *python; }
// Returns a built-in function that walks the table.
EXPORT Object mh_make_walker(Object table) { return py.PyCFunction_NewEx(&WALK, table, nullptr); }
