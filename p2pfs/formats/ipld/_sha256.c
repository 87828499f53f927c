/* A SHA-256 that interleaves the work of two threads, so that two hashes take barely longer than one.

   Each SHA-256 round depends on the previous one, so a single hash leaves half of a core idle. A thread that starts
   while another is hashing alone therefore hands its work over and sleeps. The other thread computes both, and hands
   back the remainder when its own is done. A continued hash, such as that of a whole file, is never handed over,
   because its next bytes are waiting for it.

   It requires x86 with the SHA extensions. Elsewhere the import fails, and `multibuffer_hashes.py` falls back to hashlib.
   One object is for one thread at a time.
*/
#define Py_LIMITED_API 0x030F0000
#define PY_SSIZE_T_CLEAN
#include <Python.h>

#include <cpuid.h>
#include <immintrin.h>
#include <pthread.h>
#include <sched.h>
#include <stdint.h>
#include <string.h>

#include "_sha256_constants.h"

#define BLOCK 64
#define SLICE 1024 /* blocks between checks for waiting work: 50 microseconds */
#define SHORT 16384 /* bytes that are hashed in less time than a GIL handoff takes */
#define WITH_SHA __attribute__((target("sha,sse4.1")))

static const uint32_t START[8] = {
    0x6a09e667, 0xbb67ae85, 0x3c6ef372, 0xa54ff53a, 0x510e527f, 0x9b05688c, 0x1f83d9ab, 0x5be0cd19,
};

/* --- the hash itself ---------------------------------------------------------------------------------------------- */

typedef struct Work {
    uint32_t *state;
    const uint8_t *data;
    size_t blocks; /* still to hash */
    struct Work *next;
    pthread_cond_t back;
    int is_back;
    int goes_on; /* this continues a hash that already has input */
} Work;

/* The state in the layout of the SHA instructions: words A, B, E, F and C, D, G, H. */
typedef struct {
    __m128i abef, cdgh;
} State;

WITH_SHA static inline State load(const uint32_t *words)
{
    __m128i badc = _mm_shuffle_epi32(_mm_loadu_si128((const __m128i *)words), 0xB1);
    __m128i hgfe = _mm_shuffle_epi32(_mm_loadu_si128((const __m128i *)(words + 4)), 0x1B);
    return (State){_mm_alignr_epi8(badc, hgfe, 8), _mm_blend_epi16(hgfe, badc, 0xF0)};
}

WITH_SHA static inline void save(State state, uint32_t *words)
{
    __m128i feba = _mm_shuffle_epi32(state.abef, 0x1B);
    __m128i dchg = _mm_shuffle_epi32(state.cdgh, 0xB1);
    _mm_storeu_si128((__m128i *)words, _mm_blend_epi16(feba, dchg, 0xF0));
    _mm_storeu_si128((__m128i *)(words + 4), _mm_alignr_epi8(dchg, feba, 8));
}

/* Hash `blocks` blocks of each work item. `count` is a constant 1 or 2 in every call, so loops over it unroll. */
WITH_SHA static inline __attribute__((always_inline)) void advance(Work **works, const int count, size_t blocks)
{
    const __m128i big_endian = _mm_set_epi64x(0x0c0d0e0f08090a0b, 0x0405060700010203);
    State now[2];
    for (int i = 0; i < count; i++)
        now[i] = load(works[i]->state);
    for (size_t block = 0; block < blocks; block++) {
        State before[2];
        __m128i words[2][4];
        for (int i = 0; i < count; i++) {
            before[i] = now[i];
            for (int part = 0; part < 4; part++)
                words[i][part] = _mm_shuffle_epi8(
                    _mm_loadu_si128((const __m128i *)(works[i]->data + BLOCK * block) + part), big_endian);
        }
#pragma GCC unroll 16
        for (int four = 0; four < 16; four++) { /* rounds */
            __m128i constants = _mm_load_si128((const __m128i *)ROUNDS + four), sum[2];
            for (int i = 0; i < count; i++) {
                sum[i] = _mm_add_epi32(words[i][four % 4], constants);
                now[i].cdgh = _mm_sha256rnds2_epu32(now[i].cdgh, now[i].abef, sum[i]);
            }
            for (int i = 0; i < count; i++)
                now[i].abef = _mm_sha256rnds2_epu32(now[i].abef, now[i].cdgh, _mm_shuffle_epi32(sum[i], 0x0E));
            for (int i = 0; i < count && four < 12; i++) {
                __m128i *w = words[i], last = w[(four + 3) % 4];
                __m128i next = _mm_sha256msg1_epu32(w[four % 4], w[(four + 1) % 4]);
                next = _mm_add_epi32(next, _mm_alignr_epi8(last, w[(four + 2) % 4], 4));
                w[four % 4] = _mm_sha256msg2_epu32(next, last);
            }
        }
        for (int i = 0; i < count; i++) {
            now[i].abef = _mm_add_epi32(now[i].abef, before[i].abef);
            now[i].cdgh = _mm_add_epi32(now[i].cdgh, before[i].cdgh);
        }
    }
    for (int i = 0; i < count; i++) {
        save(now[i], works[i]->state);
        works[i]->data += BLOCK * blocks;
        works[i]->blocks -= blocks;
    }
}

WITH_SHA static void advance_one(Work *work, size_t blocks)
{
    advance(&work, 1, blocks);
}

WITH_SHA static void advance_two(Work *one, Work *other, size_t blocks)
{
    advance((Work *[]){one, other}, 2, blocks);
}

/* --- work sharing ------------------------------------------------------------------------------------------------- */

/* The lock protects all of this. */
static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
static int alone;     /* threads hashing a single item, minus the items waiting for one of them */
static Work *waiting; /* handed over, and not begun yet */

/* The child of a fork has none of the threads that hashed, waited or held the lock. */
static void reset_in_child(void)
{
    pthread_mutex_init(&lock, NULL);
    alone = 0;
    waiting = NULL;
}

static void hand_back(Work *work)
{
    work->is_back = 1;
    pthread_cond_signal(&work->back);
}

/* Let another thread hash this item, and sleep until it is handed back. */
static void hand_over(Work *mine)
{
    alone--;
    mine->next = waiting;
    waiting = mine;
    for (mine->is_back = 0; !mine->is_back;)
        pthread_cond_wait(&mine->back, &lock);
}

/* Hash this item along with any that is handed over. Return early if another unpaired thread can take it. */
static void hash_here(Work *mine)
{
    Work *other = NULL;
    alone++;
    while (mine->blocks && (other || alone == 1 || mine->goes_on)) {
        size_t blocks = mine->blocks < SLICE ? mine->blocks : SLICE;
        pthread_mutex_unlock(&lock);
        if (other)
            advance_two(mine, other, blocks < other->blocks ? blocks : other->blocks);
        else
            advance_one(mine, blocks);
        pthread_mutex_lock(&lock);
        if (other && !other->blocks) {
            hand_back(other);
            other = NULL;
            alone++;
        }
        if (!other && waiting) {
            other = waiting;
            waiting = other->next;
        }
    }
    if (other)
        hand_back(other);
    else
        alone--;
}

static void hash(Work *mine)
{
    pthread_mutex_lock(&lock);
    /* On a busy machine another thread that wants to hash may just be waiting for a core, so yield. Sleeping until one
       arrives would save more CPU time, but would slow down writes. */
    if (!alone && !mine->goes_on) {
        pthread_mutex_unlock(&lock);
        sched_yield();
        pthread_mutex_lock(&lock);
    }
    while (mine->blocks) {
        if (alone && !mine->goes_on)
            hand_over(mine);
        else
            hash_here(mine);
    }
    pthread_mutex_unlock(&lock);
}

/* --- Python module ------------------------------------------------------------------------------------------------ */

typedef struct {
    PyObject_HEAD
    uint32_t state[8];
    uint64_t length;
    uint8_t rest[BLOCK]; /* the last length % BLOCK bytes */
} Sha256;

static void add_blocks(uint32_t *state, const uint8_t *data, size_t blocks, int goes_on)
{
    Work work = {.state = state, .data = data, .blocks = blocks, .back = PTHREAD_COND_INITIALIZER, .goes_on = goes_on};
    if (blocks >= SLICE)
        hash(&work);
    else if (blocks)
        advance_one(&work, blocks);
}

static void add(Sha256 *self, const uint8_t *data, size_t length)
{
    size_t used = self->length % BLOCK;
    self->length += length;
    if (used) {
        size_t count = BLOCK - used < length ? BLOCK - used : length;
        memcpy(self->rest + used, data, count);
        data += count;
        length -= count;
        if (used + count < BLOCK)
            return;
        add_blocks(self->state, self->rest, 1, 1);
    }
    add_blocks(self->state, data, length / BLOCK, self->length > length);
    memcpy(self->rest, data + length / BLOCK * BLOCK, length % BLOCK);
}

static PyObject *update(Sha256 *self, PyObject *data)
{
    Py_buffer view;
    if (PyObject_GetBuffer(data, &view, PyBUF_SIMPLE))
        return NULL;
    if (view.len < SHORT) {
        add(self, view.buf, view.len);
    } else {
        Py_BEGIN_ALLOW_THREADS
        add(self, view.buf, view.len);
        Py_END_ALLOW_THREADS
    }
    PyBuffer_Release(&view);
    Py_RETURN_NONE;
}

static void finish(const Sha256 *self, uint8_t *digest)
{
    uint32_t state[8];
    uint8_t end[2 * BLOCK] = {0};
    size_t used = self->length % BLOCK, blocks = used < BLOCK - 8 ? 1 : 2;
    memcpy(state, self->state, sizeof state);
    memcpy(end, self->rest, used);
    end[used] = 0x80;
    for (int i = 0; i < 8; i++)
        end[BLOCK * blocks - 1 - i] = self->length * 8 >> 8 * i;
    add_blocks(state, end, blocks, 1);
    for (int i = 0; i < 32; i++)
        digest[i] = state[i / 4] >> 8 * (3 - i % 4);
}

static PyObject *digest(Sha256 *self, PyObject *Py_UNUSED(nothing))
{
    uint8_t digest[32];
    finish(self, digest);
    return PyBytes_FromStringAndSize((const char *)digest, sizeof digest);
}

static PyObject *hexdigest(Sha256 *self, PyObject *Py_UNUSED(nothing))
{
    uint8_t digest[32];
    char text[2 * sizeof digest];
    finish(self, digest);
    for (size_t i = 0; i < sizeof text; i++)
        text[i] = "0123456789abcdef"[i % 2 ? digest[i / 2] & 15 : digest[i / 2] >> 4];
    return PyUnicode_FromStringAndSize(text, sizeof text);
}

static Sha256 *allocate(PyTypeObject *type)
{
    return (Sha256 *)((allocfunc)PyType_GetSlot(type, Py_tp_alloc))(type, 0);
}

static PyObject *copy(Sha256 *self, PyObject *Py_UNUSED(nothing))
{
    Sha256 *other = allocate(Py_TYPE((PyObject *)self));
    if (other) {
        memcpy(other->state, self->state, sizeof self->state);
        memcpy(other->rest, self->rest, sizeof self->rest);
        other->length = self->length;
    }
    return (PyObject *)other;
}

/* Begin two hashes in one thread, as far as the shorter input goes, and then finish each. */
static void add_pair(Sha256 *hashes, const Py_buffer *views)
{
    size_t blocks = (size_t)(views[0].len < views[1].len ? views[0].len : views[1].len) / BLOCK;
    Work works[2];
    for (int i = 0; i < 2; i++) {
        memcpy(hashes[i].state, START, sizeof START);
        hashes[i].length = BLOCK * blocks;
        works[i] = (Work){.state = hashes[i].state, .data = views[i].buf, .blocks = blocks};
    }
    if (blocks)
        advance_two(&works[0], &works[1], blocks);
    for (int i = 0; i < 2; i++)
        add(&hashes[i], works[i].data, views[i].len - BLOCK * blocks);
}

static PyObject *digest_pair(PyObject *Py_UNUSED(module), PyObject *arguments)
{
    Py_buffer views[2];
    Sha256 hashes[2];
    uint8_t digests[2][32];
    if (!PyArg_ParseTuple(arguments, "y*y*:digest_pair", &views[0], &views[1]))
        return NULL;
    PyThreadState *saved = views[0].len + views[1].len < SHORT ? NULL : PyEval_SaveThread();
    add_pair(hashes, views);
    if (saved)
        PyEval_RestoreThread(saved);
    for (int i = 0; i < 2; i++) {
        finish(&hashes[i], digests[i]);
        PyBuffer_Release(&views[i]);
    }
    return Py_BuildValue("y#y#", digests[0], (Py_ssize_t)32, digests[1], (Py_ssize_t)32);
}

static PyObject *get_name(PyObject *Py_UNUSED(self), void *Py_UNUSED(nothing))
{
    return PyUnicode_FromString("sha256");
}

static PyObject *get_size(PyObject *Py_UNUSED(self), void *size)
{
    return PyLong_FromSize_t((size_t)size);
}

static PyObject *new(PyTypeObject *type, PyObject *arguments, PyObject *named)
{
    static char *names[] = {"data", "usedforsecurity", NULL};
    PyObject *data = NULL, *done = NULL;
    int is_for_security; /* SHA-256 is allowed either way */
    if (!PyArg_ParseTupleAndKeywords(arguments, named, "|O$p:sha256", names, &data, &is_for_security))
        return NULL;
    Sha256 *self = allocate(type);
    if (self) {
        memcpy(self->state, START, sizeof START);
        if (data && !(done = update(self, data)))
            Py_CLEAR(self);
        Py_XDECREF(done);
    }
    return (PyObject *)self;
}

static void drop(PyObject *self)
{
    PyTypeObject *type = Py_TYPE(self);
    ((freefunc)PyType_GetSlot(type, Py_tp_free))(self);
    Py_DECREF(type);
}

static PyMethodDef methods[] = {
    {"update", (PyCFunction)update, METH_O, "Go on with these bytes."},
    {"digest", (PyCFunction)digest, METH_NOARGS, "The digest of all bytes so far."},
    {"hexdigest", (PyCFunction)hexdigest, METH_NOARGS, "The digest in hexadecimal."},
    {"copy", (PyCFunction)copy, METH_NOARGS, "Another hash that has had the same bytes."},
    {NULL, NULL, 0, NULL},
};
static PyGetSetDef attributes[] = {
    {"name", get_name, NULL, NULL, NULL},
    {"digest_size", get_size, NULL, NULL, (void *)32},
    {"block_size", get_size, NULL, NULL, (void *)BLOCK},
    {NULL, NULL, NULL, NULL, NULL},
};
static PyType_Slot slots[] = {
    {Py_tp_doc, "As hashlib.sha256; two in different threads take the time of one."},
    {Py_tp_new, new},
    {Py_tp_dealloc, drop},
    {Py_tp_methods, methods},
    {Py_tp_getset, attributes},
    {0, NULL},
};
static PyType_Spec spec = {"p2pfs.formats.ipld._sha256.sha256", sizeof(Sha256), 0, Py_TPFLAGS_DEFAULT, slots};
static PyMethodDef functions[] = {
    {"digest_pair", digest_pair, METH_VARARGS, "The digests of two inputs, in the time of one."},
    {NULL, NULL, 0, NULL},
};
static PyModuleDef module = {PyModuleDef_HEAD_INIT, .m_name = "_sha256", .m_size = -1, .m_methods = functions};

PyMODINIT_FUNC PyInit__sha256(void)
{
    unsigned a, b = 0, c, d;
    if (!__get_cpuid_count(7, 0, &a, &b, &c, &d) || !(b & bit_SHA)) {
        PyErr_SetString(PyExc_ImportError, "this processor has no instructions for SHA");
        return NULL;
    }
    if (pthread_atfork(NULL, NULL, reset_in_child))
        return PyErr_NoMemory();
    PyObject *made = PyModule_Create(&module), *type = PyType_FromSpec(&spec);
    if (made && type && !PyModule_AddObjectRef(made, "sha256", type)) {
        Py_DECREF(type);
        return made;
    }
    Py_XDECREF(type);
    Py_XDECREF(made);
    return NULL;
}
