/* What merges spend their time on, for float32: differences from an earlier model as whole steps of a scale, 4 or 8 bits
 * each, of which 256 share a scale; their weighted mean; and the step of FedAdam and FedYogi. A `curved` step q of 8 bits
 * stands for its fourth power, with its sign.
 *
 * Each of NumPy's operations goes once through memory and the interpreter; here a block is done with while it is in the
 * processor's first cache. quantization.py and mean_rules.py compute the same bits in NumPy if this was not
 * compiled.
 *
 * Compile without fused multiply-adds (-ffp-contract=off): they would round once instead of twice.
 */

#define Py_LIMITED_API 0x030D0000
#include <Python.h>

#include <float.h>
#include <stddef.h>
#include <stdint.h>
#include <string.h>

#if FLT_EVAL_METHOD != 0
#error "float32 is computed in more than its own bits here"
#endif
#if __BYTE_ORDER__ != __ORDER_LITTLE_ENDIAN__
#error "steps are packed for little-endian processors"
#endif

/* Compiled for each width of vectors; the loader chooses. Every element gets the same operations at each. */
#if defined(__x86_64__) && defined(__GLIBC__) && __GNUC__ >= 12
#define KERNEL static __attribute__((target_clones("arch=x86-64-v4", "avx2", "default")))
#else
#define KERNEL static
#endif
#define INLINE static inline __attribute__((always_inline))

#define BLOCK 256
#define MEMBERS 256

/* Numbers in files stand at any address. */
typedef float Float __attribute__((aligned(1), may_alias));
typedef int32_t Bits __attribute__((aligned(1), may_alias));
typedef uint16_t Pair __attribute__((aligned(1), may_alias));

INLINE size_t
smaller(size_t one, size_t other)
{
    return one < other ? one : other;
}

INLINE float
limited(float value, float most)
{
    value = value > most ? most : value;
    return value < -most ? -most : value;
}

INLINE float
fourth_power(float step)
{
    return (step * __builtin_fabsf(step)) * (step * step);
}

/* Where a step leads to; -0 is stored as +0. */
INLINE float
reached(float before, int8_t step, float scale, int curved, float most)
{
    const float moved = (curved ? fourth_power((float)step) : (float)step) * scale;
    return limited(before + moved, most) + 0.0f;
}

/* The scale by which the largest difference is the largest step. `coarse`: with no more significant bits than a step has,
 * or if curved, the next of 2, 32, 512 and so on. Without their signs, floats are in the order of their bits; NaN is the largest. */
INLINE float
scale_of(const float *difference, size_t count, int bits, int curved, int coarse)
{
    int32_t found = 0;
    for (size_t i = 0; i < count; i++) {
        const int32_t size = ((const Bits *)difference)[i] & 0x7fffffff;
        found = size > found ? size : found;
    }
    union {
        uint32_t bits;
        float value;
    } scale = {(uint32_t)found};
    scale.value /= curved ? fourth_power(coarse ? 127.5f : 127.0f) : bits == 8 ? 127.0f : 7.0f;
    if (coarse && curved)
        scale.bits = ((scale.bits >> 23 | 3) + 1) << 23;
    else if (coarse)
        scale.bits = (scale.bits + (1u << (23 - bits))) >> (24 - bits) << (24 - bits);
    return scale.value;
}

/* 1.5 * 2^23: added and taken away again, it leaves the nearest whole number, ties to even. What is too large for that is
 * beyond the largest step anyway. */
#define WHOLE 12582912.0f

INLINE void
round_to(int8_t *restrict steps, const float *difference, size_t count, float scale, int bits)
{
    const float most = bits == 8 ? 127.0f : 7.0f, unit = scale > 0 ? scale : 1.0f;
    for (size_t i = 0; i < count; i++) {
        float step = (difference[i] / unit + WHOLE) - WHOLE;
        step = step > most ? most : step;
        step = step > -most ? step : -most;
        steps[i] = (int8_t)(int32_t)step;
    }
}

/* The steps whose fourth powers are nearest. NaN gives the largest one. */
INLINE void
round_to_curve(int8_t *restrict steps, const float *difference, size_t count, float scale)
{
    const float unit = scale > 0 ? scale : 1.0f;
    for (size_t i = 0; i < count; i++) {
        const float size = __builtin_fabsf(difference[i]) / unit, root = __builtin_sqrtf(__builtin_sqrtf(size));
        const float below = (float)(int32_t)(root < 126.0f ? root : 126.0f);
        const float step = size + size <= fourth_power(below) + fourth_power(below + 1.0f) ? below : below + 1.0f;
        steps[i] = (int8_t)(int32_t)__builtin_copysignf(step, difference[i]);
    }
}

/* `steps` has room for one more. */
INLINE void
pack(uint8_t *restrict out, int8_t *steps, size_t count, int bits)
{
    if (bits == 8) {
        memcpy(out, steps, count);
        return;
    }
    steps[count] = 0;
    const Pair *pairs = (const Pair *)steps;
    for (size_t i = 0; i < (count + 1) / 2; i++)
        out[i] = (uint8_t)((pairs[i] & 0x0f) | (pairs[i] >> 4 & 0xf0));
}

/* So many steps from the place `at` on, a byte each: where they are stored, or in `room` for BLOCK + 2. */
INLINE const int8_t *
unpacked(const uint8_t *stored, size_t at, size_t count, int bits, int8_t *restrict room)
{
    if (bits == 8)
        return (const int8_t *)stored + at;
    stored += at / 2;
    for (size_t i = 0; i < (at % 2 + count + 1) / 2; i++) {
        const uint16_t halves = (uint16_t)((stored[i] & 0x0f) | (stored[i] & 0xf0) << 4);
        ((Pair *)room)[i] = (uint16_t)(halves | (halves & 0x0808) * 30); /* the sign goes to all bits above it */
    }
    return room + at % 2;
}

/* The steps nearest to the way from `head` to `target` plus `earlier`, and in `left` what they leave out. All of these but
 * `target` may be NULL. */
KERNEL void
nearest(const Float *target, const Float *earlier, const Float *head, size_t count, int bits, int curved, int coarse,
        float most, uint8_t *stored, Float *scales, Float *left)
{
    static const float zeros[BLOCK];
    for (size_t done = 0; done < count; done += BLOCK) {
        const size_t here = smaller(BLOCK, count - done);
        const Float *wanted = target + done, *from = head ? head + done : zeros;
        float sum[BLOCK], difference[BLOCK];
        int8_t steps[BLOCK + 1];
        if (earlier) {
            for (size_t i = 0; i < here; i++)
                sum[i] = wanted[i] + earlier[done + i];
            wanted = sum;
        }
        for (size_t i = 0; i < here; i++)
            difference[i] = wanted[i] - from[i];
        const float scale = *scales++ = scale_of(difference, here, bits, curved, coarse);
        if (curved)
            round_to_curve(steps, difference, here, scale);
        else
            round_to(steps, difference, here, scale, bits);
        pack(stored + done * (size_t)bits / 8, steps, here, bits);
        if (left)
            for (size_t i = 0; i < here; i++)
                left[done + i] = wanted[i] - reached(from[i], steps[i], scale, curved, most);
    }
}

/* Of several members' steps from `head`, the sum of where they lead to times each one's share. `first`: place of the first
 * value in its tensor, where steps and scales begin with those that it needs. `out` may be `head`. */
KERNEL void
mean(const Float *head, size_t count, size_t members, const Py_buffer *stored, const Py_buffer *scales, const Float *shares,
     size_t first, int bits, int curved, float most, Float *out)
{
    const size_t odd = bits == 4 ? first % 2 : 0;
    size_t here;
    for (size_t done = 0, block = 0; done < count; done += here, block++) {
        here = smaller(BLOCK - (first + done) % BLOCK, count - done);
        float sum[BLOCK] __attribute__((aligned(64))) = {0};
        for (size_t member = 0; member < members; member++) {
            int8_t room[BLOCK + 2] __attribute__((aligned(64)));
            const int8_t *steps = unpacked(stored[member].buf, odd + done, here, bits, room);
            const float scale = ((const Float *)scales[member].buf)[block], share = shares[member];
            for (size_t i = 0; i < here; i++)
                sum[i] += reached(head[done + i], steps[i], scale, curved, most) * share;
        }
        memcpy(out + done, sum, 4 * here); /* a sum that begins with +0 is never -0 */
    }
}

typedef struct {
    float beta1, rest1, beta2, rest2, rate, tau, most, most_second; /* rest: 1 - beta */
} Rates;

enum { WEIGHTS, FIRST, SECOND };

/* One of the three that `AdaptiveServerOptimizer` in mean_rules.py makes. */
KERNEL void
adaptive(const Float *head, size_t count, size_t members, const Py_buffer *updates, const Float *shares, const Float *first,
         const Float *second, Rates r, int yogi, int role, Float *restrict out)
{
    for (size_t done = 0; done < count; done += BLOCK) {
        const size_t here = smaller(BLOCK, count - done);
        float delta[BLOCK] = {0}, m[BLOCK], v[BLOCK];
        for (size_t member = 0; member < members; member++) {
            const Float *values = (const Float *)updates[member].buf + done;
            for (size_t i = 0; i < BLOCK; i += 16) /* too many files at a time for the processor to think of it */
                __builtin_prefetch((const void *)((uintptr_t)values + 4 * (BLOCK + i)));
            for (size_t i = 0; i < here; i++)
                delta[i] += values[i] * shares[member];
        }
        for (size_t i = 0; i < here; i++)
            delta[i] -= head[done + i];
        for (size_t i = 0; role != SECOND && i < here; i++)
            m[i] = limited(first[done + i] * r.beta1 + delta[i] * r.rest1, r.most);
        for (size_t i = 0; role != FIRST && i < here; i++) {
            const float old = second[done + i], square = delta[i] * delta[i], part = square * r.rest2;
            const float sum = yogi ? old + (old < square ? part : old == square ? 0.0f : -part) : old * r.beta2 + part;
            v[i] = sum > r.most_second ? r.most_second : sum;
        }
        for (size_t i = 0; role == WEIGHTS && i < here; i++)
            m[i] = limited(head[done + i] + m[i] * r.rate / (__builtin_sqrtf(v[i]) + r.tau), r.most);
        const float *made = role == SECOND ? v : m;
        for (size_t i = 0; i < here; i++)
            out[done + i] = made[i] + 0.0f;
    }
}

/* The buffers of a call. After a failure, which has set an error, no more are taken. */
typedef struct {
    Py_buffer *buffers;
    size_t count;
    int failed;
} Held;

static Held
room_for(size_t buffers)
{
    Held held = {PyMem_Calloc(buffers, sizeof(Py_buffer)), 0, 0};
    if ((held.failed = !held.buffers))
        PyErr_NoMemory();
    return held;
}

static void
require(Held *held, int fits)
{
    if (!fits && !held->failed) {
        PyErr_SetString(PyExc_ValueError, "the sizes do not fit each other");
        held->failed = 1;
    }
}

/* The memory of an object, which has to have so many bytes at least; NULL for None, if it `may_lack`. */
static void *
take(Held *held, PyObject *object, size_t bytes, int flags, int may_lack)
{
    if (held->failed || (may_lack && object == Py_None))
        return NULL;
    Py_buffer *buffer = held->buffers + held->count;
    if ((held->failed = PyObject_GetBuffer(object, buffer, flags) < 0))
        return NULL;
    held->count++;
    require(held, (size_t)buffer->len >= bytes);
    return buffer->buf;
}

/* One for each member, from a tuple. */
static const Py_buffer *
take_each(Held *held, PyObject *objects, size_t members, size_t bytes)
{
    require(held, (size_t)PyTuple_Size(objects) == members && members >= 1 && members <= MEMBERS);
    const size_t first = held->count;
    for (size_t i = 0; i < members && !held->failed; i++)
        take(held, PyTuple_GetItem(objects, (Py_ssize_t)i), bytes, PyBUF_SIMPLE, 0);
    return held->failed ? NULL : held->buffers + first;
}

/* Floats in the buffer that was taken first. */
static size_t
floats(const Held *held)
{
    return held->failed ? 0 : (size_t)held->buffers[0].len / 4;
}

static PyObject *
release(Held *held)
{
    while (held->count)
        PyBuffer_Release(held->buffers + --held->count);
    PyMem_Free(held->buffers);
    return held->failed ? NULL : Py_NewRef(Py_None);
}

static size_t
blocks(size_t elements)
{
    return (elements + BLOCK - 1) / BLOCK;
}

static PyObject *
py_nearest(PyObject *module, PyObject *arguments)
{
    PyObject *o[6];
    int bits, curved, coarse;
    float most;
    (void)module;
    if (!PyArg_ParseTuple(arguments, "OOOippfOOO:nearest", o, o + 1, o + 2, &bits, &curved, &coarse, &most, o + 3, o + 4,
                          o + 5))
        return NULL;
    Held held = room_for(6);
    require(&held, (bits == 4 && !curved) || bits == 8);
    const Float *target = take(&held, o[0], 0, PyBUF_SIMPLE, 0);
    const size_t count = floats(&held);
    const Float *earlier = take(&held, o[1], 4 * count, PyBUF_SIMPLE, 1), *head = take(&held, o[2], 4 * count, PyBUF_SIMPLE, 1);
    uint8_t *steps = take(&held, o[3], (count * (size_t)bits + 7) / 8, PyBUF_WRITABLE, 0);
    Float *scales = take(&held, o[4], 4 * blocks(count), PyBUF_WRITABLE, 0);
    Float *left = take(&held, o[5], 4 * count, PyBUF_WRITABLE, 1);
    if (!held.failed) {
        Py_BEGIN_ALLOW_THREADS
        nearest(target, earlier, head, count, bits, curved, coarse, most, steps, scales, left);
        Py_END_ALLOW_THREADS
    }
    return release(&held);
}

static PyObject *
py_mean(PyObject *module, PyObject *arguments)
{
    PyObject *o[5];
    Py_ssize_t first;
    int bits, curved;
    float most;
    (void)module;
    if (!PyArg_ParseTuple(arguments, "OO!O!OnipfO:mean", o, &PyTuple_Type, o + 1, &PyTuple_Type, o + 2, o + 3, &first, &bits,
                          &curved, &most, o + 4))
        return NULL;
    const size_t members = (size_t)PyTuple_Size(o[1]), odd = bits == 4 ? (size_t)first % 2 : 0;
    Held held = room_for(3 + 2 * members);
    require(&held, first >= 0 && (bits == 4 || bits == 8));
    const Float *head = take(&held, o[0], 0, PyBUF_SIMPLE, 0);
    const size_t count = floats(&held);
    const Py_buffer *steps = take_each(&held, o[1], members, ((odd + count) * (size_t)bits + 7) / 8);
    const Py_buffer *scales = take_each(&held, o[2], members, 4 * blocks((size_t)first % BLOCK + count));
    const Float *shares = take(&held, o[3], 4 * members, PyBUF_SIMPLE, 0);
    Float *out = take(&held, o[4], 4 * count, PyBUF_WRITABLE, 0);
    if (!held.failed) {
        Py_BEGIN_ALLOW_THREADS
        mean(head, count, members, steps, scales, shares, (size_t)first, bits, curved, most, out);
        Py_END_ALLOW_THREADS
    }
    return release(&held);
}

static PyObject *
py_adaptive(PyObject *module, PyObject *arguments)
{
    PyObject *o[6];
    Rates r;
    int yogi, role;
    (void)module;
    if (!PyArg_ParseTuple(arguments, "OO!OOO(ffffffff)piO:adaptive", o, &PyTuple_Type, o + 1, o + 2, o + 3, o + 4, &r.beta1,
                          &r.rest1, &r.beta2, &r.rest2, &r.rate, &r.tau, &r.most, &r.most_second, &yogi, &role, o + 5))
        return NULL;
    const size_t members = (size_t)PyTuple_Size(o[1]);
    Held held = room_for(5 + members);
    require(&held, role >= WEIGHTS && role <= SECOND);
    const Float *head = take(&held, o[0], 0, PyBUF_SIMPLE, 0);
    const size_t count = floats(&held);
    const Py_buffer *updates = take_each(&held, o[1], members, 4 * count);
    const Float *shares = take(&held, o[2], 4 * members, PyBUF_SIMPLE, 0);
    const Float *first = take(&held, o[3], 4 * count, PyBUF_SIMPLE, 0), *second = take(&held, o[4], 4 * count, PyBUF_SIMPLE, 0);
    Float *out = take(&held, o[5], 4 * count, PyBUF_WRITABLE, 0);
    if (!held.failed) {
        Py_BEGIN_ALLOW_THREADS
        adaptive(head, count, members, updates, shares, first, second, r, yogi, role, out);
        Py_END_ALLOW_THREADS
    }
    return release(&held);
}

static PyMethodDef functions[] = {
    {"nearest", py_nearest, METH_VARARGS,
     "nearest(target, earlier, head, bits, curved, coarse, most, steps, scales, left): writes the last three.\n\n"
     "The steps nearest to the way from `head` to `target` plus `earlier`, and what they leave out. `earlier`, `head` and\n"
     "`left` may be None."},
    {"mean", py_mean, METH_VARARGS,
     "mean(head, steps, scales, shares, first, bits, curved, most, out): the weighted mean of where members' steps lead to.\n\n"
     "`first` is the place of the first value in its tensor; what steps lead to is brought into +-most."},
    {"adaptive", py_adaptive, METH_VARARGS,
     "adaptive(head, updates, shares, first, second, rates, yogi, role, out): weights (role 0) or a moment (1, 2)."},
    {NULL, NULL, 0, NULL}};

static struct PyModuleDef definition = {PyModuleDef_HEAD_INIT, "_steps", NULL, -1, functions, NULL, NULL, NULL, NULL};

PyMODINIT_FUNC
PyInit__steps(void)
{
    return PyModule_Create(&definition);
}
