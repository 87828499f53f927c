/* SHA-256 and MD5 of eight inputs at once, one in each 32-bit lane of a vector register.

   Only the compression functions are here (FIPS 180-4, 6.2.2; RFC 1321, 3.4). `multibuffer_hashes.py` keeps the
   states, pads the inputs, and decides when lanes are worth using. The import fails without AVX2.
*/
#define Py_LIMITED_API 0x030F0000
#define PY_SSIZE_T_CLEAN
#include <Python.h>

#include <immintrin.h>
#include <stdint.h>
#include <string.h>

#include "_sha256_constants.h"

#define LANES 8
#define BLOCK 64
#define MAX_WORDS 8 /* of a state */
#define SHORT 16384 /* bytes that are hashed in less time than a GIL handoff takes */
#define AVX2 __attribute__((target("avx2")))
#define AVX512 __attribute__((target("avx2,avx512vl"))) /* the same registers, with rotation and ternary logic */
#define INLINE static inline __attribute__((always_inline))
#define ROTATE(word, bits) ((word) >> (bits) | (word) << (32 - (bits))) /* to the right */

typedef uint32_t Words __attribute__((vector_size(4 * LANES)));
typedef void Compress(Words *state, const uint8_t *const *inputs, size_t size);

/* Load a block of each input, so that vector N has the Nth word of all. */
AVX2 INLINE void transpose(Words *words, const uint8_t *const *inputs, size_t offset)
{
#pragma GCC unroll 4
    for (int quarter = 0; quarter < 4; quarter++, words += 4, offset += 16) {
        __m256i rows[4];
#pragma GCC unroll 4
        for (int i = 0; i < 4; i++)
            rows[i] = _mm256_inserti128_si256(
                _mm256_castsi128_si256(_mm_loadu_si128((const __m128i *)(inputs[i] + offset))),
                _mm_loadu_si128((const __m128i *)(inputs[i + 4] + offset)), 1);
        __m256i low01 = _mm256_unpacklo_epi32(rows[0], rows[1]), high01 = _mm256_unpackhi_epi32(rows[0], rows[1]);
        __m256i low23 = _mm256_unpacklo_epi32(rows[2], rows[3]), high23 = _mm256_unpackhi_epi32(rows[2], rows[3]);
        words[0] = (Words)_mm256_unpacklo_epi64(low01, low23);
        words[1] = (Words)_mm256_unpackhi_epi64(low01, low23);
        words[2] = (Words)_mm256_unpacklo_epi64(high01, high23);
        words[3] = (Words)_mm256_unpackhi_epi64(high01, high23);
    }
}

/* --- SHA-256 ------------------------------------------------------------------------------------------------------ */

AVX2 INLINE void sha256_blocks(Words *state, const uint8_t *const *inputs, size_t size)
{
    const __m256i big_endian = _mm256_broadcastsi128_si256(_mm_set_epi64x(0x0c0d0e0f08090a0b, 0x0405060700010203));
    for (size_t offset = 0; offset < size; offset += BLOCK) {
        Words w[16];
        Words a = state[0], b = state[1], c = state[2], d = state[3];
        Words e = state[4], f = state[5], g = state[6], h = state[7];
        transpose(w, inputs, offset);
#pragma GCC unroll 64
        for (int t = 0; t < 64; t++) {
            if (t < 16) {
                w[t] = (Words)_mm256_shuffle_epi8((__m256i)w[t], big_endian);
            } else {
                Words older = w[(t - 15) % 16], newer = w[(t - 2) % 16];
                w[t % 16] += (ROTATE(older, 7) ^ ROTATE(older, 18) ^ older >> 3) + w[(t - 7) % 16];
                w[t % 16] += ROTATE(newer, 17) ^ ROTATE(newer, 19) ^ newer >> 10;
            }
            Words t1 = h + ROUNDS[t] + w[t % 16] + (((f ^ g) & e) ^ g) + (ROTATE(e, 6) ^ ROTATE(e, 11) ^ ROTATE(e, 25));
            Words t2 = (((a ^ b) & (b ^ c)) ^ b) + (ROTATE(a, 2) ^ ROTATE(a, 13) ^ ROTATE(a, 22));
            h = g, g = f, f = e, e = d + t1, d = c, c = b, b = a, a = t1 + t2;
        }
        state[0] += a, state[1] += b, state[2] += c, state[3] += d;
        state[4] += e, state[5] += f, state[6] += g, state[7] += h;
    }
}

AVX2 static void sha256_avx2(Words *state, const uint8_t *const *inputs, size_t size)
{
    sha256_blocks(state, inputs, size);
}

AVX512 static void sha256_avx512(Words *state, const uint8_t *const *inputs, size_t size)
{
    sha256_blocks(state, inputs, size);
}

/* --- MD5 ---------------------------------------------------------------------------------------------------------- */

static const uint32_t SINES[64] = {
    0xd76aa478, 0xe8c7b756, 0x242070db, 0xc1bdceee, 0xf57c0faf, 0x4787c62a, 0xa8304613, 0xfd469501,
    0x698098d8, 0x8b44f7af, 0xffff5bb1, 0x895cd7be, 0x6b901122, 0xfd987193, 0xa679438e, 0x49b40821,
    0xf61e2562, 0xc040b340, 0x265e5a51, 0xe9b6c7aa, 0xd62f105d, 0x02441453, 0xd8a1e681, 0xe7d3fbc8,
    0x21e1cde6, 0xc33707d6, 0xf4d50d87, 0x455a14ed, 0xa9e3e905, 0xfcefa3f8, 0x676f02d9, 0x8d2a4c8a,
    0xfffa3942, 0x8771f681, 0x6d9d6122, 0xfde5380c, 0xa4beea44, 0x4bdecfa9, 0xf6bb4b60, 0xbebfbc70,
    0x289b7ec6, 0xeaa127fa, 0xd4ef3085, 0x04881d05, 0xd9d4d039, 0xe6db99e5, 0x1fa27cf8, 0xc4ac5665,
    0xf4292244, 0x432aff97, 0xab9423a7, 0xfc93a039, 0x655b59c3, 0x8f0ccc92, 0xffeff47d, 0x85845dd1,
    0x6fa87e4f, 0xfe2ce6e0, 0xa3014314, 0x4e0811a1, 0xf7537e82, 0xbd3af235, 0x2ad7d2bb, 0xeb86d391,
};
static const int SHIFTS[4][4] = {{7, 12, 17, 22}, {5, 9, 14, 20}, {4, 11, 16, 23}, {6, 10, 15, 21}};
static const int FIRST_WORD[4] = {0, 1, 5, 0}, WORD_STEP[4] = {1, 5, 3, 7};

/* One block, for words or vectors. Each step waits for `b`, so the empty assembly keeps the compiler from adding the
   other terms after it. */
#define MD5_BLOCK(Type, REGISTER, state, w)                                                                            \
    do {                                                                                                               \
        Type a = state[0], b = state[1], c = state[2], d = state[3];                                                   \
        _Pragma("GCC unroll 64") for (int step = 0; step < 64; step++) {                                               \
            int round = step / 16;                                                                                     \
            Type sum = a + SINES[step] + w[(FIRST_WORD[round] + WORD_STEP[round] * step) % 16];                        \
            if (round == 1)                                                                                            \
                sum += c & ~d;                                                                                         \
            __asm__("" : REGISTER(sum));                                                                               \
            sum += round == 0 ? ((c ^ d) & b) ^ d : round == 1 ? b & d : round == 2 ? (c ^ d) ^ b : (b | ~d) ^ c;      \
            a = d, d = c, c = b, b += ROTATE(sum, 32 - SHIFTS[round][step % 4]);                                       \
        }                                                                                                              \
        state[0] += a, state[1] += b, state[2] += c, state[3] += d;                                                    \
    } while (0)

AVX2 INLINE void md5_blocks(Words *state, const uint8_t *const *inputs, size_t size)
{
    for (size_t offset = 0; offset < size; offset += BLOCK) {
        Words w[16];
        transpose(w, inputs, offset);
        MD5_BLOCK(Words, "+x", state, w);
    }
}

AVX2 static void md5_avx2(Words *state, const uint8_t *const *inputs, size_t size)
{
    md5_blocks(state, inputs, size);
}

AVX512 static void md5_avx512(Words *state, const uint8_t *const *inputs, size_t size)
{
    md5_blocks(state, inputs, size);
}

/* A single input is faster without vectors. */
static void md5_alone(Words *lanes, const uint8_t *input, size_t size, int lane)
{
    uint32_t state[4], w[16];
    for (int i = 0; i < 4; i++)
        state[i] = lanes[i][lane];
    for (size_t offset = 0; offset < size; offset += BLOCK) {
        memcpy(w, input + offset, BLOCK);
        MD5_BLOCK(uint32_t, "+r", state, w);
    }
    for (int i = 0; i < 4; i++)
        lanes[i][lane] = state[i];
}

/* --- inputs of different lengths ---------------------------------------------------------------------------------- */

typedef struct {
    int words; /* of a state */
    Compress *avx2, *avx512;
    void (*alone)(Words *state, const uint8_t *input, size_t size, int lane);
} Algorithm;

static const Algorithm SHA256 = {8, sha256_avx2, sha256_avx512, NULL}, MD5 = {4, md5_avx2, md5_avx512, md5_alone};

/* Advance each state over the whole blocks of its input. A lane that has ended repeats another, and is ignored. */
static void advance_all(const Algorithm *algorithm, int has_avx512, uint8_t *states, const Py_buffer *views, int count)
{
    const size_t state_bytes = 4 * algorithm->words;
    Words state[MAX_WORDS] = {0};
    uint32_t words[MAX_WORDS];
    size_t sizes[LANES] = {0}, done = 0;
    int longest = 0;
    for (int lane = 0; lane < count; lane++) {
        memcpy(words, states + state_bytes * lane, state_bytes);
        for (int i = 0; i < algorithm->words; i++)
            state[i][lane] = words[i];
        sizes[lane] = (size_t)views[lane].len / BLOCK * BLOCK;
        longest = sizes[lane] > sizes[longest] ? lane : longest;
    }
    while (done < sizes[longest]) {
        const uint8_t *inputs[LANES];
        size_t end = sizes[longest];
        int busy = 0;
        for (int lane = 0; lane < LANES; lane++) {
            int is_busy = sizes[lane] > done;
            inputs[lane] = (const uint8_t *)views[is_busy ? lane : longest].buf + done;
            end = is_busy && sizes[lane] < end ? sizes[lane] : end;
            busy += is_busy;
        }
        if (busy == 1 && algorithm->alone)
            algorithm->alone(state, inputs[longest], end - done, longest);
        else
            (has_avx512 ? algorithm->avx512 : algorithm->avx2)(state, inputs, end - done);
        done = end;
        for (int lane = 0; lane < count; lane++) {
            for (int i = 0; i < algorithm->words; i++)
                words[i] = state[i][lane];
            if (sizes[lane] == done)
                memcpy(states + state_bytes * lane, words, state_bytes);
        }
    }
}

/* --- Python module ------------------------------------------------------------------------------------------------ */

static PyObject *advance(const Algorithm *algorithm, PyObject *arguments)
{
    PyObject *inputs;
    Py_buffer states, views[LANES];
    int may_use_avx512 = 1, count = 0;
    Py_ssize_t size = 0;
    if (!PyArg_ParseTuple(arguments, "w*O!|p", &states, &PyTuple_Type, &inputs, &may_use_avx512))
        return NULL;
    Py_ssize_t wanted = PyTuple_Size(inputs);
    if (wanted > LANES || states.len != 4 * algorithm->words * wanted)
        PyErr_SetString(PyExc_ValueError, "there must be at most eight inputs, and a state for each");
    else
        while (count < wanted && !PyObject_GetBuffer(PyTuple_GetItem(inputs, count), &views[count], PyBUF_SIMPLE))
            size += views[count++].len;
    if (!PyErr_Occurred()) {
        PyThreadState *saved = size < SHORT ? NULL : PyEval_SaveThread();
        advance_all(algorithm, may_use_avx512 && __builtin_cpu_supports("avx512vl"), states.buf, views, count);
        if (saved)
            PyEval_RestoreThread(saved);
    }
    while (count)
        PyBuffer_Release(&views[--count]);
    PyBuffer_Release(&states);
    return PyErr_Occurred() ? NULL : Py_NewRef(Py_None);
}

static PyObject *advance_sha256(PyObject *Py_UNUSED(module), PyObject *arguments)
{
    return advance(&SHA256, arguments);
}

static PyObject *advance_md5(PyObject *Py_UNUSED(module), PyObject *arguments)
{
    return advance(&MD5, arguments);
}

static PyMethodDef functions[] = {
    {"advance_sha256", advance_sha256, METH_VARARGS, "Advance each state over the whole blocks of its input."},
    {"advance_md5", advance_md5, METH_VARARGS, "Like `advance_sha256`."},
    {NULL, NULL, 0, NULL},
};
static PyModuleDef module = {PyModuleDef_HEAD_INIT, .m_name = "_lanes", .m_size = -1, .m_methods = functions};

PyMODINIT_FUNC PyInit__lanes(void)
{
    if (!__builtin_cpu_supports("avx2")) {
        PyErr_SetString(PyExc_ImportError, "this processor has no AVX2");
        return NULL;
    }
    PyObject *made = PyModule_Create(&module);
    if (made && PyModule_AddObjectRef(made, "HAS_AVX512", __builtin_cpu_supports("avx512vl") ? Py_True : Py_False))
        Py_CLEAR(made);
    return made;
}
