// Optimizers' updates, each in one pass over parameters, gradient and state. The formulas: tasks/optim/update_rules.py.
//
// The numbers are torch's, bit for bit. Its kernels join a product and a sum in these places and no others (found by
// trying each operation at many lengths, torch 2.13 on AVX2), so each is written out here and the compiler joins none
// (`SOURCE_FLAGS` in build.py):
//
//     a.add(b, alpha=k)           fma(k, b, a)
//     a.addcmul(b, c, value=k)    fma(k·b, c, a)
//     a.addcdiv(b, c, value=k)    a + (k·b) / c
//     a.lerp(b, w)                fma(w, b − a, a) for |w| < ½, else fma(w − 1, b − a, b)
//
// Square roots are not always the nearest number: torch takes them from MKL, whose last bit is another one in a fifth
// of all cases. So the caller hands that function over, and it is called for a block at a time, which stays in the
// cache.
//
// Numbers too small for a normal one are kept or not as the calling thread has it set, which is what torch sets, too.
#include <algorithm>
#include <type_traits>

#include "runtime/team.h"

// MKL's vmsSqrt(n, from, to, mode); null where torch has no MKL and takes the nearest number.
using Roots = void (*)(int, const float *, float *, int64_t);

namespace {

constexpr int64_t BLOCK = 512;  // of 256 to 2048 the quickest, for 20 thousand parameters as for a million
constexpr int64_t MODE = 0x140102;  // as torch calls it: VML_HA | VML_FTZDAZ_OFF | VML_ERRMODE_IGNORE

inline float fma(float a, float b, float c) { return __builtin_fmaf(a, b, c); }
inline float larger(float a, float b) { return a > b || a != a ? a : b; }  // nan if one is, as torch.maximum

// Towards b by `weight`, which is the same for all elements: the compiler takes the choice out of the loop.
inline float lerp(float a, float b, float weight) {
    return __builtin_fabsf(weight) < 0.5f ? fma(weight, b - a, a) : fma(weight - 1.0f, b - a, b);
}

// The gradient with weight decay in it.
template <bool decays> inline float decayed(float gradient, float theta, float decay) {
    return decays ? fma(decay, theta, gradient) : gradient;
}

void take_roots(Roots roots, const float *of, float *to, int64_t n) {
    if (!roots) {
        for (int64_t i = 0; i < n; ++i) to[i] = __builtin_sqrtf(of[i]);
        return;
    }
    int zeros = 0;
    for (int64_t i = 0; i < n; ++i) zeros += of[i] == 0;
    if (!zeros) return roots(static_cast<int>(n), of, to, MODE);
    // MKL handles each zero in a slow scalar path, and the state of an embedding's unused rows is all zeros.
    for (int64_t i = 0; i < n; ++i) to[i] = of[i] == 0 ? 1.0f : of[i];
    roots(static_cast<int>(n), to, to, MODE);
    for (int64_t i = 0; i < n; ++i) to[i] = of[i] == 0 ? of[i] : to[i];
}

// `work(first element, how many)` for one block after the other.
template <class Work> inline void in_blocks(int64_t n, Work work) {
    for (int64_t at = 0; at < n; at += BLOCK) work(at, n - at < BLOCK ? n - at : BLOCK);
}

// Whether all numbers are +0. Most blocks that are not show it at once.
inline bool are_zeros(const float *x, int64_t n) {
    const auto read = [x](int64_t i) { return __builtin_bit_cast(uint32_t, x[i]); };
    uint32_t bits = read(0) | read(n - 1);
    if (bits) return false;
    for (int64_t i = 0; i < n; ++i) bits |= read(i);
    return !bits;
}

enum class Momentum { none, first, heavy, nesterov_first, nesterov };

template <Momentum kind, bool decays>
void sgd(float *__restrict theta, const float *__restrict gradient, float *__restrict buffer, int64_t n, float rate,
         float decay, float momentum, float taken) {
    constexpr bool first = kind == Momentum::first || kind == Momentum::nesterov_first;
    constexpr bool ahead = kind == Momentum::nesterov || kind == Momentum::nesterov_first;
    for (int64_t i = 0; i < n; ++i) {
        float g = decayed<decays>(gradient[i], theta[i], decay);
        if (kind != Momentum::none) {
            const float v = first ? g : fma(taken, g, buffer[i] * momentum);
            buffer[i] = v;
            g = ahead ? fma(momentum, v, g) : v;
        }
        theta[i] = fma(-rate, g, theta[i]);
    }
}

template <bool decays>
void sgd(Momentum kind, float *theta, const float *gradient, float *buffer, int64_t n, float rate, float decay,
         float momentum, float taken) {
    switch (kind) {
    case Momentum::none:
        return sgd<Momentum::none, decays>(theta, gradient, buffer, n, rate, decay, momentum, taken);
    case Momentum::first:
        return sgd<Momentum::first, decays>(theta, gradient, buffer, n, rate, decay, momentum, taken);
    case Momentum::heavy:
        return sgd<Momentum::heavy, decays>(theta, gradient, buffer, n, rate, decay, momentum, taken);
    case Momentum::nesterov_first:
        return sgd<Momentum::nesterov_first, decays>(theta, gradient, buffer, n, rate, decay, momentum, taken);
    case Momentum::nesterov:
        return sgd<Momentum::nesterov, decays>(theta, gradient, buffer, n, rate, decay, momentum, taken);
    }
}

template <bool decays, bool amsgrad>
void adam(Roots roots, float *__restrict theta, const float *__restrict gradient, float *__restrict first,
          float *__restrict second, float *__restrict largest, int64_t n, float shrink, float decay, float weight1,
          float beta2, float weight2, float correction, float eps, float rate) {
    // An embedding's rows that have never had a gradient only decay, and their state is not written.
    const bool is_plain = !decays && !amsgrad && eps > 0 && correction > 0 && rate >= 0 && rate < __builtin_inff();
    if (is_plain && are_zeros(second, n) && are_zeros(gradient, n) && are_zeros(first, n)) {
        for (int64_t i = 0; i < n && shrink != 1; ++i) theta[i] *= shrink;
        return;
    }
    for (int64_t i = 0; i < n; ++i) {
        const float g = decayed<decays>(gradient[i], theta[i], decay);
        first[i] = lerp(first[i], g, weight1);
        const float s = second[i] = fma(weight2 * g, g, second[i] * beta2);
        if (amsgrad) largest[i] = larger(largest[i], s);
    }
    float size[BLOCK];
    take_roots(roots, amsgrad ? largest : second, size, n);
    for (int64_t i = 0; i < n; ++i) theta[i] = theta[i] * shrink + -rate * first[i] / (size[i] / correction + eps);
}

template <bool decays>
void adagrad(Roots roots, float *__restrict theta, const float *__restrict gradient, float *__restrict squares,
             int64_t n, float rate, float decay, float eps) {
    for (int64_t i = 0; i < n; ++i) {
        const float g = decayed<decays>(gradient[i], theta[i], decay);
        squares[i] = fma(g, g, squares[i]);
    }
    float size[BLOCK];
    take_roots(roots, squares, size, n);
    for (int64_t i = 0; i < n; ++i) {
        const float g = decayed<decays>(gradient[i], theta[i], decay);
        theta[i] += -rate * g / (size[i] + eps);
    }
}

template <bool decays, bool heavy, bool centered>
void rmsprop(Roots roots, float *__restrict theta, const float *__restrict gradient, float *__restrict squares,
             float *__restrict buffer, float *__restrict mean, int64_t n, float rate, float decay, float alpha,
             float weight, float eps, float momentum) {
    float variance[BLOCK], size[BLOCK];
    variance[0] = 0;  // the compiler does not see that n > 0
    for (int64_t i = 0; i < n; ++i) {
        const float g = decayed<decays>(gradient[i], theta[i], decay);
        const float s = squares[i] = fma(weight * g, g, squares[i] * alpha);
        if (centered) {
            const float m = mean[i] = lerp(mean[i], g, weight);
            variance[i] = fma(-m, m, s);
        }
    }
    take_roots(roots, centered ? variance : squares, size, n);
    for (int64_t i = 0; i < n; ++i) {
        const float g = decayed<decays>(gradient[i], theta[i], decay);
        if (heavy) {
            const float v = buffer[i] = buffer[i] * momentum + g / (size[i] + eps);
            theta[i] = fma(-rate, v, theta[i]);
        } else {
            theta[i] += -rate * g / (size[i] + eps);
        }
    }
}

template <bool decays>
void adadelta(Roots roots, float *__restrict theta, const float *__restrict gradient, float *__restrict squares,
              float *__restrict changes, int64_t n, float rate, float decay, float rho, float weight, float eps) {
    float size[BLOCK], reach[BLOCK];
    size[0] = reach[0] = 0;  // the compiler does not see that n > 0
    for (int64_t i = 0; i < n; ++i) {
        const float g = decayed<decays>(gradient[i], theta[i], decay);
        squares[i] = fma(weight * g, g, squares[i] * rho);
        size[i] = squares[i] + eps;
        reach[i] = changes[i] + eps;
    }
    float size_root[BLOCK], reach_root[BLOCK];
    take_roots(roots, size, size_root, n);
    take_roots(roots, reach, reach_root, n);
    for (int64_t i = 0; i < n; ++i) {
        const float change = reach_root[i] / size_root[i] * decayed<decays>(gradient[i], theta[i], decay);
        changes[i] = fma(weight * change, change, changes[i] * rho);
        theta[i] = fma(-rate, change, theta[i]);
    }
}

inline float *from(float *vector, int64_t at) { return vector ? vector + at : nullptr; }

}  // namespace

// Without momentum there is no buffer; `first`: it begins with this gradient. `taken` is 1 − dampening.
EXPORT void mh_sgd(float *theta, const float *gradient, float *buffer, int64_t n, int first, int nesterov, float rate,
                   float decay, float momentum, float taken) {
    const Momentum kind = !buffer    ? Momentum::none
                          : nesterov ? (first ? Momentum::nesterov_first : Momentum::nesterov)
                                     : (first ? Momentum::first : Momentum::heavy);
    (decay != 0 ? sgd<true> : sgd<false>)(kind, theta, gradient, buffer, n, rate, decay, momentum, taken);
}

// `shrink` is for decoupled decay, else 1; `decay` for decay in the gradient, else 0; `largest` is AMSGrad's, or null.
EXPORT void mh_adam(Roots roots, float *theta, const float *gradient, float *first, float *second, float *largest,
                    int64_t n, float shrink, float decay, float weight1, float beta2, float weight2, float correction,
                    float eps, float rate) {
    const auto run = decay != 0 ? (largest ? adam<true, true> : adam<true, false>)
                                : (largest ? adam<false, true> : adam<false, false>);
    in_blocks(n, [=](int64_t at, int64_t count) {
        run(roots, theta + at, gradient + at, first + at, second + at, from(largest, at), count, shrink, decay, weight1,
            beta2, weight2, correction, eps, rate);
    });
}

EXPORT void mh_adagrad(Roots roots, float *theta, const float *gradient, float *squares, int64_t n, float rate,
                       float decay, float eps) {
    const auto run = decay != 0 ? adagrad<true> : adagrad<false>;
    in_blocks(n, [=](int64_t at, int64_t count) {
        run(roots, theta + at, gradient + at, squares + at, count, rate, decay, eps);
    });
}

// `buffer` is null without momentum, `mean` unless centered; `weight` is 1 − alpha.
EXPORT void mh_rmsprop(Roots roots, float *theta, const float *gradient, float *squares, float *buffer, float *mean,
                       int64_t n, float rate, float decay, float alpha, float weight, float eps, float momentum) {
    const auto of = [=](auto decays) {
        constexpr bool d = decltype(decays)::value;
        return buffer ? (mean ? rmsprop<d, true, true> : rmsprop<d, true, false>)
                      : (mean ? rmsprop<d, false, true> : rmsprop<d, false, false>);
    };
    const auto run = decay != 0 ? of(std::true_type{}) : of(std::false_type{});
    in_blocks(n, [=](int64_t at, int64_t count) {
        run(roots, theta + at, gradient + at, squares + at, from(buffer, at), from(mean, at), count, rate, decay, alpha,
            weight, eps, momentum);
    });
}

// `weight` is 1 − rho.
EXPORT void mh_adadelta(Roots roots, float *theta, const float *gradient, float *squares, float *changes, int64_t n,
                        float rate, float decay, float rho, float weight, float eps) {
    const auto run = decay != 0 ? adadelta<true> : adadelta<false>;
    in_blocks(n, [=](int64_t at, int64_t count) {
        run(roots, theta + at, gradient + at, squares + at, changes + at, count, rate, decay, rho, weight, eps);
    });
}

// ---- many tensors in one call ---------------------------------------------------------------------------------------

namespace {

// A smaller model stays in the caches of the threads that have updated it before.
constexpr int64_t MIN_PART = 1 << 19, MAX_PARTS = 16;  // elements; for each thread

enum class Rule : int64_t { sgd, adam, rmsprop, adagrad, adadelta };

// The options of a parameter group under torch's names, in the order in which Python lists them.
union Options {
    struct {
        double maximize, lr, weight_decay;
    } any;
    struct {
        double maximize, lr, weight_decay, momentum, dampening, nesterov;
    } sgd;
    struct {
        double maximize, lr, weight_decay, eps, amsgrad, decoupled_weight_decay, beta1, beta2;
    } adam;
    struct {
        double maximize, lr, weight_decay, eps, alpha, momentum, centered;
    } rmsprop;
    struct {
        double maximize, lr, weight_decay, eps, lr_decay;
    } adagrad;
    struct {
        double maximize, lr, weight_decay, eps, rho;
    } adadelta;
};

// One parameter. Its tensors are given as positions in the list of addresses; -1 if there is none.
struct Entry {
    int64_t size, options, is_new;  // `options` counts doubles; `is_new`: SGD's buffer has no values yet
    int64_t theta, gradient, step, state[3];
};

// Updates `n` elements of one parameter, from `at` on. Python's arithmetic on the options is repeated in double.
void update_range(Rule rule, Roots roots, const Entry &entry, const Options &options, float *const *addresses,
                  const float *gradient, int64_t at, int64_t n) {
    const auto find = [=](int64_t position) { return position < 0 ? nullptr : addresses[position] + at; };
    float *theta = find(entry.theta);
    float *state[] = {find(entry.state[0]), find(entry.state[1]), find(entry.state[2])};
    const double step = entry.step < 0 ? 0 : *addresses[entry.step];
    switch (rule) {
    case Rule::sgd: {
        const auto &o = options.sgd;
        return mh_sgd(theta, gradient, state[0], n, entry.is_new, o.nesterov != 0, o.lr, o.weight_decay, o.momentum,
                      1 - o.dampening);
    }
    case Rule::adam: {
        const auto &o = options.adam;
        const bool is_decoupled = o.decoupled_weight_decay != 0 && o.weight_decay != 0;
        return mh_adam(roots, theta, gradient, state[0], state[1], state[2], n,
                       is_decoupled ? 1 - o.lr * o.weight_decay : 1, is_decoupled ? 0 : o.weight_decay, 1 - o.beta1,
                       o.beta2, 1 - o.beta2, std::pow(1 - std::pow(o.beta2, step), 0.5), o.eps,
                       o.lr / (1 - std::pow(o.beta1, step)));
    }
    case Rule::rmsprop: {
        const auto &o = options.rmsprop;
        return mh_rmsprop(roots, theta, gradient, state[0], state[1], state[2], n, o.lr, o.weight_decay, o.alpha,
                          1 - o.alpha, o.eps, o.momentum);
    }
    case Rule::adagrad: {
        const auto &o = options.adagrad;
        return mh_adagrad(roots, theta, gradient, state[0], n, o.lr / (1 + (step - 1) * o.lr_decay), o.weight_decay,
                          o.eps);
    }
    case Rule::adadelta: {
        const auto &o = options.adadelta;
        return mh_adadelta(roots, theta, gradient, state[0], state[1], n, o.lr, o.weight_decay, o.rho, 1 - o.rho,
                           o.eps);
    }
    }
}

}  // namespace

// One step of an optimizer. Results do not depend on the threads, which take the parts of a large model from a counter.
EXPORT void mh_update(Rule rule, Roots roots, const Entry *entries, int64_t count, float *const *addresses,
                      const double *all_options, int threads) {
    int64_t total = 0;
    for (const Entry *entry = entries; entry < entries + count; ++entry) {
        total += entry->size;
        if (entry->step >= 0) *addresses[entry->step] += 1;
    }
    const auto update_part = [&](Share member) {
        int64_t before = 0;
        for (const Entry *entry = entries; entry < entries + count; before += entry++->size) {
            const int64_t first = std::max<int64_t>(member.first(total) - before, 0);
            const int64_t last = std::min(member.last(total) - before, entry->size);
            if (first >= last) continue;
            Options options;
            memcpy(&options, all_options + entry->options, sizeof options);
            const float *gradient = addresses[entry->gradient];
            if (options.any.maximize == 0) {
                update_range(rule, roots, *entry, options, addresses, gradient + first, first, last - first);
                continue;
            }
            in_blocks(last - first, [&](int64_t at, int64_t n) {
                float negated[BLOCK];
                for (int64_t i = 0; i < n; ++i) negated[i] = -gradient[first + at + i];
                update_range(rule, roots, *entry, options, addresses, negated, first + at, n);
            });
        }
    };
    const int most = std::min<int64_t>(total / MIN_PART, MAX_PARTS * threads);
    const int parts = most < 2 * threads ? threads : most;
    team(threads, [&](Thread thread) { thread.for_chunks(parts, [&](int part) { update_part({part, parts}); }); });
}

// Whether no two of the tensors share memory, and each with elements has memory.
EXPORT int mh_are_disjoint(const uintptr_t *addresses, const int64_t *sizes, int64_t count) {
    struct Range {
        uintptr_t begin, end;
    };
    Array<Range> ranges;
    ranges.resize(count);
    int64_t used = 0;
    for (int64_t i = 0; i < count; ++i)
        if (sizes[i]) ranges.data[used++] = {addresses[i], addresses[i] + sizes[i] * sizeof(float)};
    std::sort(ranges.data, ranges.data + used, [](Range a, Range b) { return a.begin < b.begin; });
    for (int64_t i = 0; i < used; ++i)
        if (ranges.data[i].begin < (i ? ranges.data[i - 1].end : 1)) return 0;
    return 1;
}

// ---- clipping -------------------------------------------------------------------------------------------------------

namespace {

constexpr int64_t CHUNK = 8192;
constexpr int LANES = 64;

// Calls work(number of the chunk, its first element, its size) for this member's share of the chunks of all tensors.
template <class Work>
void for_chunks(Share member, float *const *addresses, const int64_t *sizes, int64_t count, int64_t chunks, Work work) {
    const int64_t first = member.first(chunks), last = member.last(chunks);
    int64_t chunk = 0;
    for (int64_t i = 0; i < count; ++i)
        for (int64_t at = 0; at < sizes[i]; at += CHUNK, ++chunk)
            if (first <= chunk && chunk < last) work(chunk, addresses[i] + at, std::min(CHUNK, sizes[i] - at));
}

int64_t count_chunks(const int64_t *sizes, int64_t count) {
    int64_t chunks = 0;
    for (int64_t i = 0; i < count; ++i) chunks += (sizes[i] + CHUNK - 1) / CHUNK;
    return chunks;
}

double sum_squares(const float *x, int64_t n) {
    float sums[LANES] = {};
    int64_t at = 0;
    for (; at + LANES <= n; at += LANES)
        for (int i = 0; i < LANES; ++i) sums[i] = fma(x[at + i], x[at + i], sums[i]);
    for (int i = 0; i < n - at; ++i) sums[i] = fma(x[at + i], x[at + i], sums[i]);
    double sum = 0;
    for (float part : sums) sum += part;
    return sum;
}

}  // namespace

// The 2-norm of all elements. It depends neither on the threads nor on the instruction set, so that workers with equal
// gradients clip alike. As in torch, it is infinite if its square is too large for a float.
EXPORT float mh_total_norm(float *const *addresses, const int64_t *sizes, int64_t count, int threads) {
    const int64_t chunks = count_chunks(sizes, count);
    Array<double> sums;
    sums.resize(chunks);
    team(threads, [&](Share member) {
        for_chunks(member, addresses, sizes, count, chunks,
                   [&](int64_t chunk, const float *x, int64_t n) { sums.data[chunk] = sum_squares(x, n); });
    });
    double sum = 0;
    for (int64_t chunk = 0; chunk < chunks; ++chunk) sum += sums.data[chunk];
    return sum > __FLT_MAX__ ? __builtin_inff() : float(std::sqrt(sum));
}

EXPORT void mh_zero(float *const *addresses, const int64_t *sizes, int64_t count, int threads) {
    const int64_t chunks = count_chunks(sizes, count);
    team(threads, [&](Share member) {
        for_chunks(member, addresses, sizes, count, chunks,
                   [](int64_t, float *x, int64_t n) { std::fill_n(x, n, 0.f); });
    });
}

// Multiplies all elements by min(max_norm / (norm + 1e-6), 1), rounded as in torch.
EXPORT void mh_clip(float *const *addresses, const int64_t *sizes, int64_t count, float max_norm, float norm,
                    int threads) {
    const float factor = 1 / (norm + 1e-6f) * max_norm;
    if (factor >= 1) return;
    const bool keeps_zeros = factor >= 0;
    const int64_t chunks = count_chunks(sizes, count);
    team(threads, [&](Share member) {
        for_chunks(member, addresses, sizes, count, chunks, [=](int64_t, float *x, int64_t n) {
            in_blocks(n, [=](int64_t at, int64_t size) {
                if (keeps_zeros && are_zeros(x + at, size)) return;
                for (int64_t i = at; i < at + size; ++i) x[i] *= factor;
            });
        });
    });
}
