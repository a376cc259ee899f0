// The negative log-likelihood of class indices, for samples [batch, height, width], and its gradient.
#include "simd/functions.h"

namespace {

enum Reduction : Int { NONE, MEAN, SUM };  // torch's numbers

struct Strides {
    Int batch, height, width;
    Int at(Int n, Int h, Int w) const { return n * batch + h * height + w * width; }
};
struct Samples {
    Int batch, height, width, classes, class_stride, ignored;
    Reduction reduction;
    Strides scores, targets, losses;
};

// Calls f(place of the target's score, place of the loss, weight) for the thread's samples; the first is −1 if ignored.
template <class F>
INLINE void for_samples(Thread thread, const Samples &s, const Int *targets, const float *weights, F f) {
    const Int first = thread.first(s.batch * s.height), last = thread.last(s.batch * s.height);
    for (Int row = first, n = first / s.height, h = first % s.height; row < last; row++) {
        for (Int w = 0; w < s.width; w++) {
            const Int target = targets[s.targets.at(n, h, w)];
            if (target == s.ignored || !thread.check_index(target, s.classes)) f(-1, s.losses.at(n, h, w), 0.f);
            else
                f(s.scores.at(n, h, w) + target * s.class_stride, s.losses.at(n, h, w),
                  weights ? weights[target] : 1.f);
        }
        if (++h == s.height) h = 0, n++;
    }
}

// `partial` holds two sums for each thread.
void nll_loss(Thread thread, const Samples *s, const float *scores, const Int *targets, const float *weights,
              float *losses, float *total_weight, double *partial) {
    if (thread.is_due()) {
        double loss = 0, total = 0;
        for_samples(
            thread, *s, targets, weights, LAMBDA(Int score, Int place, float weight) {
                const float term = score < 0 ? 0 : -scores[score] * weight;
                if (s->reduction == NONE) losses[place] = term;
                else loss += term, total += weight;
            });
        partial[2 * thread.index] = loss;
        partial[2 * thread.index + 1] = total;
    }
    if (thread.ends_phase() || thread.index) return;
    double loss = partial[0], total = partial[1];
    for (int other = 1; other < thread.count; other++) loss += partial[2 * other], total += partial[2 * other + 1];
    *total_weight = total;
    if (s->reduction != NONE) *losses = s->reduction == MEAN ? loss / total : loss;
}

// Writes only the gradients of the targets' scores.
void nll_loss_backward(Thread thread, const Samples *s, float *gradients, const Int *targets, const float *weights,
                       const float *incoming, const float *total_weight) {
    const float divisor = s->reduction == MEAN ? *total_weight : 1;
    for_samples(
        thread, *s, targets, weights, LAMBDA(Int score, Int place, float weight) {
            if (score >= 0) gradients[score] = -(incoming[place] / divisor) * weight;
        });
}

// The gradient of the logits, given the dense rows of their log-softmax `y`, which `dx` may overwrite. It spares the
// matrix of the targets' gradients, and the exponentials of ignored rows.
void cross_entropy_backward(Thread thread, const Samples *s, const float *y, const Int *targets, const float *weights,
                            const float *incoming, const float *total_weight, float *dx) {
    const float divisor = s->reduction == MEAN ? *total_weight : 1;
    Int start = thread.first(s->batch) * s->classes;
    for_samples(
        thread, *s, targets, weights, LAMBDA(Int score, Int place, float weight) {
            // A row of a log-softmax has either no NaN or nothing else.
            if (score < 0) std::fill_n(dx + start, s->classes, y[start] == y[start] ? 0 : NAN);
            else {
                const float factor = incoming[place] / divisor * weight;
                for_vectors(
                    s->classes, LAMBDA(Int j, int lanes) {
                        store(dx + start + j, math::exp_bounded(load(y + start + j, lanes)) * factor, lanes);
                    });
                dx[score] -= factor;
            }
            start += s->classes;
        });
}

}  // namespace

INSTRUCTION(cross_entropy_backward)
INSTRUCTION(nll_loss)
INSTRUCTION(nll_loss_backward)
