/* sha2-256 of several chunks at once (FIPS 180-4).
 *
 * Each step of a hash needs the one before, so a single message leaves most of a processor idle. hashlib, and OpenSSL below it,
 * hash one after the other (docs/development/decisions.md). Here they are hashed side by side:
 *   - two, by the processor's SHA instructions: they take four cycles each, but a new one can begin after two;
 *   - where there are none, eight, each in its own lane of AVX registers.
 *
 * Importing this module fails on processors that have neither; unixfs.py uses hashlib there.
 */

#define Py_LIMITED_API 0x030D0000
#include <Python.h>

#if defined(__x86_64__)

#include <cpuid.h>
#include <immintrin.h>
#include <stdint.h>
#include <string.h>

#define BLOCK 64
#define DIGEST 32
#define MOST_LANES 8
#define INLINE static inline __attribute__((always_inline))

static const uint32_t ROUND[64] __attribute__((aligned(16))) = {
    0x428a2f98, 0x71374491, 0xb5c0fbcf, 0xe9b5dba5, 0x3956c25b, 0x59f111f1, 0x923f82a4, 0xab1c5ed5,
    0xd807aa98, 0x12835b01, 0x243185be, 0x550c7dc3, 0x72be5d74, 0x80deb1fe, 0x9bdc06a7, 0xc19bf174,
    0xe49b69c1, 0xefbe4786, 0x0fc19dc6, 0x240ca1cc, 0x2de92c6f, 0x4a7484aa, 0x5cb0a9dc, 0x76f988da,
    0x983e5152, 0xa831c66d, 0xb00327c8, 0xbf597fc7, 0xc6e00bf3, 0xd5a79147, 0x06ca6351, 0x14292967,
    0x27b70a85, 0x2e1b2138, 0x4d2c6dfc, 0x53380d13, 0x650a7354, 0x766a0abb, 0x81c2c92e, 0x92722c85,
    0xa2bfe8a1, 0xa81a664b, 0xc24b8b70, 0xc76c51a3, 0xd192e819, 0xd6990624, 0xf40e3585, 0x106aa070,
    0x19a4c116, 0x1e376c08, 0x2748774c, 0x34b0bcb5, 0x391c0cb3, 0x4ed8aa4a, 0x5b9cca4f, 0x682e6ff3,
    0x748f82ee, 0x78a5636f, 0x84c87814, 0x8cc70208, 0x90befffa, 0xa4506ceb, 0xbef9a3f7, 0xc67178f2};
static const uint32_t BEGIN[8] = {0x6a09e667, 0xbb67ae85, 0x3c6ef372, 0xa54ff53a, 0x510e527f, 0x9b05688c, 0x1f83d9ab, 0x5be0cd19};

/* Takes in so many blocks of each message. `state` has the first word of each lane, then the second of each, and so on. */
typedef void Compress(uint32_t *state, const uint8_t *const *data, size_t blocks);

/* Two lanes, by SHA instructions. They want a, b, e, f in one register and c, d, g, h in the other. */

#define SHA __attribute__((target("sha,sse4.1")))

SHA static void
compress_2(uint32_t *state, const uint8_t *const *data, size_t blocks)
{
    const __m128i big_endian = _mm_set_epi64x(0x0c0d0e0f08090a0b, 0x0405060700010203);
    const uint32_t(*word)[2] = (const uint32_t(*)[2])state;
    __m128i abef[2], cdgh[2], words[2][4];
    for (int lane = 0; lane < 2; lane++) {
        abef[lane] = _mm_set_epi32((int)word[0][lane], (int)word[1][lane], (int)word[4][lane], (int)word[5][lane]);
        cdgh[lane] = _mm_set_epi32((int)word[2][lane], (int)word[3][lane], (int)word[6][lane], (int)word[7][lane]);
    }
    for (size_t block = 0; block < blocks; block++) {
        const __m128i abef_before[2] = {abef[0], abef[1]}, cdgh_before[2] = {cdgh[0], cdgh[1]};
        for (int lane = 0; lane < 2; lane++) {
            const __m128i *from = (const __m128i *)(data[lane] + BLOCK * block);
            for (int i = 0; i < 4; i++)
                words[lane][i] = _mm_shuffle_epi8(_mm_loadu_si128(from + i), big_endian);
        }
#pragma GCC unroll 16
        for (int step = 0; step < 16; step++) { /* four rounds each */
            const __m128i constants = _mm_load_si128((const __m128i *)ROUND + step);
#pragma GCC unroll 2
            for (int lane = 0; lane < 2; lane++) {
                __m128i *w = words[lane], last = w[(step + 3) & 3];
                __m128i four = _mm_add_epi32(w[step & 3], constants);
                cdgh[lane] = _mm_sha256rnds2_epu32(cdgh[lane], abef[lane], four);
                four = _mm_shuffle_epi32(four, 0x0e);
                abef[lane] = _mm_sha256rnds2_epu32(abef[lane], cdgh[lane], four);
                if (step < 12) { /* the words for four steps later */
                    __m128i next = _mm_sha256msg1_epu32(w[step & 3], w[(step + 1) & 3]);
                    next = _mm_add_epi32(next, _mm_alignr_epi8(last, w[(step + 2) & 3], 4));
                    w[step & 3] = _mm_sha256msg2_epu32(next, last);
                }
            }
        }
        for (int lane = 0; lane < 2; lane++) {
            abef[lane] = _mm_add_epi32(abef[lane], abef_before[lane]);
            cdgh[lane] = _mm_add_epi32(cdgh[lane], cdgh_before[lane]);
        }
    }
    for (int lane = 0; lane < 2; lane++) {
        uint32_t feba[4], hgdc[4]; /* lowest word first */
        _mm_storeu_si128((__m128i *)feba, abef[lane]);
        _mm_storeu_si128((__m128i *)hgdc, cdgh[lane]);
        const uint32_t in_order[8] = {feba[3], feba[2], hgdc[3], hgdc[2], feba[1], feba[0], hgdc[1], hgdc[0]};
        for (int i = 0; i < 8; i++)
            state[2 * i + lane] = in_order[i];
    }
}

/* Eight lanes: one word of each in a register. */

#define AVX2 __attribute__((target("avx2")))
#define AVX512 __attribute__((target("avx512f,avx512vl,tune=skylake-avx512")))

typedef uint32_t Words __attribute__((vector_size(32)));

#define ROTATED(x, n) ((x) >> (n) | (x) << (32 - (n)))

/* The sixteen words of a block. */
AVX2 INLINE void
load_8(Words *words, const uint8_t *const *data, size_t at)
{
    const __m256i big_endian = _mm256_broadcastsi128_si256(_mm_set_epi64x(0x0c0d0e0f08090a0b, 0x0405060700010203));
    for (int four = 0; four < 4; four++) {
        __m256i row[4]; /* four words of a lane, and of the one four further */
        for (int lane = 0; lane < 4; lane++) {
            const __m128i low = _mm_loadu_si128((const __m128i *)(data[lane] + at) + four);
            const __m128i high = _mm_loadu_si128((const __m128i *)(data[lane + 4] + at) + four);
            row[lane] = _mm256_shuffle_epi8(_mm256_inserti128_si256(_mm256_castsi128_si256(low), high, 1), big_endian);
        }
        const __m256i a = _mm256_unpacklo_epi32(row[0], row[1]), b = _mm256_unpacklo_epi32(row[2], row[3]);
        const __m256i c = _mm256_unpackhi_epi32(row[0], row[1]), d = _mm256_unpackhi_epi32(row[2], row[3]);
        words[4 * four] = (Words)_mm256_unpacklo_epi64(a, b);
        words[4 * four + 1] = (Words)_mm256_unpackhi_epi64(a, b);
        words[4 * four + 2] = (Words)_mm256_unpacklo_epi64(c, d);
        words[4 * four + 3] = (Words)_mm256_unpackhi_epi64(c, d);
    }
}

/* Compiled twice: with AVX-512 a word is rotated by one instruction, and three are combined by one. */
AVX2 INLINE void
compress_8(uint32_t *state, const uint8_t *const *data, size_t blocks)
{
    Words now[8], w[16];
    memcpy(now, state, sizeof now);
    for (size_t block = 0; block < blocks; block++) {
        Words a = now[0], b = now[1], c = now[2], d = now[3], e = now[4], f = now[5], g = now[6], h = now[7];
        load_8(w, data, BLOCK * block);
#pragma GCC unroll 64
        for (int i = 0; i < 64; i++) {
            if (i >= 16) {
                const Words early = w[(i + 1) & 15], late = w[(i + 14) & 15];
                w[i & 15] += (ROTATED(early, 7) ^ ROTATED(early, 18) ^ early >> 3) + w[(i + 9) & 15] +
                             (ROTATED(late, 17) ^ ROTATED(late, 19) ^ late >> 10);
            }
            const Words t1 = h + (ROTATED(e, 6) ^ ROTATED(e, 11) ^ ROTATED(e, 25)) + (g ^ (e & (f ^ g))) + ROUND[i] + w[i & 15];
            const Words t2 = (ROTATED(a, 2) ^ ROTATED(a, 13) ^ ROTATED(a, 22)) + ((a & b) | (c & (a | b)));
            h = g, g = f, f = e, e = d + t1, d = c, c = b, b = a, a = t1 + t2;
        }
        now[0] += a, now[1] += b, now[2] += c, now[3] += d, now[4] += e, now[5] += f, now[6] += g, now[7] += h;
    }
    memcpy(state, now, sizeof now);
}

AVX2 static void
compress_8_avx2(uint32_t *state, const uint8_t *const *data, size_t blocks)
{
    compress_8(state, data, blocks);
}

AVX512 static void
compress_8_avx512(uint32_t *state, const uint8_t *const *data, size_t blocks)
{
    compress_8(state, data, blocks);
}

typedef struct {
    int lanes;
    Compress *compress;
} Way;

/* What this processor can do, the fastest first. */
static Way ways[3];

/* How many chunks are best hashed at once; 0: there is no way. */
static int
look_for_ways(void)
{
    unsigned int a, b, c, d;
    Way *next = ways;
    if (__get_cpuid(1, &a, &b, &c, &d) && (c & bit_SSE4_1) && __get_cpuid_count(7, 0, &a, &b, &c, &d) && (b & bit_SHA))
        *next++ = (Way){2, compress_2};
    if (__builtin_cpu_supports("avx512vl"))
        *next++ = (Way){8, compress_8_avx512};
    if (__builtin_cpu_supports("avx2"))
        *next = (Way){8, compress_8_avx2};
    return ways[0].lanes;
}

static void
write_big_endian(uint8_t *out, uint64_t value, int bytes)
{
    while (bytes--) {
        out[bytes] = (uint8_t)value;
        value >>= 8;
    }
}

/* Digests of `count` messages of `length` bytes each, one after the other. Lanes that are left over repeat the first one. */
static void
hash(Way way, const uint8_t *messages, size_t length, uint8_t *digests, size_t count)
{
    const size_t whole = length / BLOCK, rest = length % BLOCK, padded = rest + 9 <= BLOCK ? 1 : 2;
    uint8_t ends[MOST_LANES][2 * BLOCK] = {{0}};
    const uint8_t *data[MOST_LANES], *at[MOST_LANES];
    uint32_t state[8 * MOST_LANES];
    for (size_t lane = 0; lane < (size_t)way.lanes; lane++) {
        data[lane] = messages + (lane < count ? lane * length : 0);
        at[lane] = ends[lane];
        memcpy(ends[lane], data[lane] + BLOCK * whole, rest);
        ends[lane][rest] = 0x80;
        write_big_endian(ends[lane] + BLOCK * padded - 8, 8 * (uint64_t)length, 8);
        for (int i = 0; i < 8; i++)
            state[way.lanes * i + lane] = BEGIN[i];
    }
    way.compress(state, data, whole);
    way.compress(state, at, padded);
    for (size_t lane = 0; lane < count; lane++)
        for (int i = 0; i < 8; i++)
            write_big_endian(digests + DIGEST * lane + 4 * i, state[way.lanes * i + lane], 4);
}

static void
hash_chunks(Way way, const uint8_t *data, size_t length, size_t chunk, uint8_t *digests, size_t count)
{
    while (count) {
        const size_t whole = length / chunk, size = whole ? chunk : length, lanes = (size_t)way.lanes;
        const size_t now = whole > lanes ? lanes : whole ? whole : 1;
        hash(way, data, size, digests, now);
        data += now * size, length -= now * size, digests += now * DIGEST, count -= now;
    }
}

static PyObject *
leaf_hashes(PyObject *module, PyObject *arguments)
{
    PyObject *object, *digests = NULL;
    Py_ssize_t chunk;
    Py_buffer data;
    int way = 0;
    (void)module;
    if (!PyArg_ParseTuple(arguments, "On|i:leaf_hashes", &object, &chunk, &way))
        return NULL;
    if (chunk <= 0)
        return PyErr_Format(PyExc_ValueError, "chunks of %zd bytes", chunk);
    if (way < 0 || way >= (int)(sizeof ways / sizeof *ways) || !ways[way].lanes)
        return PyErr_Format(PyExc_ValueError, "this processor has no way %d", way);
    if (PyObject_GetBuffer(object, &data, PyBUF_SIMPLE) < 0)
        return NULL;
    const Py_ssize_t count = data.len ? (data.len - 1) / chunk + 1 : 1;
    digests = PyBytes_FromStringAndSize(NULL, DIGEST * count);
    if (digests) {
        uint8_t *out = (uint8_t *)PyBytes_AsString(digests);
        Py_BEGIN_ALLOW_THREADS
        hash_chunks(ways[way], data.buf, (size_t)data.len, (size_t)chunk, out, (size_t)count);
        Py_END_ALLOW_THREADS
    }
    PyBuffer_Release(&data);
    return digests;
}

static PyMethodDef functions[] = {
    {"leaf_hashes", leaf_hashes, METH_VARARGS,
     "leaf_hashes(data, chunk_size, way=0): sha2-256 of each chunk, 32 bytes each; of nothing, that of an empty one.\n\n"
     "Ways are numbered from the fastest on. Raises ValueError if this processor has no such way."},
    {NULL, NULL, 0, NULL}};

#else

static int
look_for_ways(void)
{
    return 0;
}

static PyMethodDef functions[] = {{NULL, NULL, 0, NULL}};

#endif

static struct PyModuleDef definition = {PyModuleDef_HEAD_INIT, "_leaves", NULL, -1, functions, NULL, NULL, NULL, NULL};

PyMODINIT_FUNC
PyInit__leaves(void)
{
    const int together = look_for_ways();
    if (!together) {
        PyErr_SetString(PyExc_ImportError, "this processor has no instructions that _leaves knows");
        return NULL;
    }
    PyObject *module = PyModule_Create(&definition);
    if (module && PyModule_AddIntConstant(module, "TOGETHER", together) < 0) {
        Py_DECREF(module);
        return NULL;
    }
    return module;
}
