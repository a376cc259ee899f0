// The transforms of Winograd's convolution for tiles of N = 4, 6 or 8 points, on vectors of channels.
//
// They evaluate and interpolate polynomials at 0, ±p (, ±q, ±r) and infinity. Opposite points share the sums of their
// even and odd powers. With fused multiply-adds any points cost the same, and ±5/8, ±3/2 round less than ±1, ±2.
#pragma once
#include "conv/panel.h"

namespace conv2d {

// Point i is 0, p, −p (, q, −q, r, −r), infinity. This is the size of the points 2·pair + 1 and 2·pair + 2.
template <int N> constexpr float point(int pair) {
    return N == 4 ? 1.f : N == 6 ? (pair ? 1.5f : 0.625f) : 0.5f * (1 << pair);
}

// point^power for pair ≥ 0, and 1 for the point 0 (pair −1). SCALED divides by the distances to the other points.
template <int N, bool SCALED> constexpr float factor(int pair, int power) {
    double result = 1;
    for (int i = 0; i < power; i++) result *= point<N>(pair);
    if (!SCALED) return result;
    const double square = pair < 0 ? 0 : point<N>(pair) * point<N>(pair);
    for (int other = 0; other < N / 2 - 1; other++)
        result /= other == pair ? 2 * square : square - point<N>(other) * point<N>(other);
    return result;
}

template <int N, bool SCALED> struct Factors {
    float zero = factor<N, SCALED>(-1, 0), of[N / 2 - 1][N] = {};
    constexpr Factors() {
        for (int pair = 0; pair < N / 2 - 1; pair++)
            for (int power = 0; power < N; power++) of[pair][power] = factor<N, SCALED>(pair, power);
    }
};

// Bᵀ: for a tile of inputs.
template <int N> struct Spread {
    static constexpr int FROM = N, TO = N;
    INLINE void apply(const v *d, v *to) {
        if constexpr (N == 4) to[0] = d[2] - d[0], to[1] = d[2] + d[1], to[2] = d[2] - d[1], to[3] = d[3] - d[1];
        else if constexpr (N == 8) {
            to[0] = d[6] - d[0] + 5.25f * (d[2] - d[4]), to[7] = d[7] - d[1] + 5.25f * (d[3] - d[5]);
            UNROLL for (int pair = 0; pair < 3; pair++) {
                const float p = point<N>(pair), sum = 5.25f - p * p, product = 1 / (p * p);  // of the other squares
                const v even = d[6] - sum * d[4] + product * d[2], odd = d[5] - sum * d[3] + product * d[1];
                to[2 * pair + 1] = even + p * odd, to[2 * pair + 2] = even - p * odd;
            }
        } else {
            constexpr float p = point<N>(0), q = point<N>(1), pp = p * p, qq = q * q;
            const v even_p = d[4] - qq * d[2], odd_p = d[3] - qq * d[1];
            const v even_q = d[4] - pp * d[2], odd_q = d[3] - pp * d[1];
            to[0] = even_p - pp * (d[2] - qq * d[0]), to[5] = d[5] - qq * d[3] - pp * odd_p;
            to[1] = even_p + p * odd_p, to[2] = even_p - p * odd_p;
            to[3] = even_q + q * odd_q, to[4] = even_q - q * odd_q;
        }
    }
};

// B: for a tile of the inputs' gradient.
template <int N> struct Collect {
    static constexpr int FROM = N, TO = N;
    INLINE void apply(const v *m, v *to) {
        if constexpr (N == 4) to[0] = -m[0], to[1] = m[1] - m[2] - m[3], to[2] = m[0] + m[1] + m[2], to[3] = m[3];
        else {
            constexpr float p = point<N>(0), q = point<N>(1), pp = p * p, qq = q * q;
            const v even_p = m[0] + m[1] + m[2], odd_p = p * (m[1] - m[2]) - pp * m[5];
            const v even_q = m[3] + m[4], odd_q = q * (m[3] - m[4]);
            to[0] = pp * qq * m[0], to[1] = -qq * odd_p - pp * odd_q;
            to[2] = -qq * even_p - pp * (even_q + m[0]), to[3] = odd_p + odd_q - qq * m[5];
            to[4] = even_p + even_q, to[5] = m[5];
        }
    }
};

// G (SCALED) for a filter, A for a tile of the outputs' gradient.
template <int SIZE, int N, bool SCALED> struct Evaluate {
    static constexpr int FROM = SIZE, TO = N;
    INLINE void apply(const v *g, v *to) {
        constexpr Factors<N, SCALED> f;
        to[0] = f.zero * g[0], to[N - 1] = g[SIZE - 1];
        UNROLL for (int pair = 0; pair < N / 2 - 1; pair++) {
            v sums[2] = {f.of[pair][0] * g[0], f.of[pair][1] * g[1]};
            UNROLL for (int i = 2; i < SIZE; i++)
                sums[i % 2] += f.of[pair][i] * g[i];
            to[2 * pair + 1] = sums[0] + sums[1], to[2 * pair + 2] = sums[0] - sums[1];
        }
    }
};

// Their transposes: Gᵀ (SCALED) for a filter's gradient, Aᵀ for a tile of outputs.
template <int SIZE, int N, bool SCALED> struct Combine {
    static constexpr int FROM = N, TO = SIZE;
    INLINE void apply(const v *m, v *to) {
        constexpr Factors<N, SCALED> f;
        UNROLL for (int i = 0; i < SIZE; i++) {
            to[i] = i == 0 ? f.zero * m[0] : i == SIZE - 1 ? m[N - 1] : all(-0.f);  // the compiler drops −0 + x
            UNROLL for (int pair = 0; pair < N / 2 - 1; pair++) {
                const v plus = m[2 * pair + 1], minus = m[2 * pair + 2];
                v term = f.of[pair][i] * (i % 2 ? plus - minus : plus + minus);
                // Of two products only one is fused with the sum. Fix which, since stored runs repeat its rounding.
                if (!SCALED && pair == 1 && i && i < SIZE - 1) {
                    HOLD(term);
                }
                to[i] += term;
            }
        }
    }
};

// F(M, R) with stride 1. Each transform has its transpose, for the gradient.
template <int OUTPUTS, int TAPS> struct Plain {
    static constexpr int M = OUTPUTS, R = TAPS, STRIDE = 1, N = M + R - 1;
    using Inputs = Spread<N>;
    using InputGradient = Collect<N>;
    using Filter = Evaluate<R, N, true>;
    using FilterGradient = Combine<R, N, true>;
    using Outputs = Combine<M, N, false>;
    using OutputGradient = Evaluate<M, N, false>;
    static constexpr int filter_point(int point) { return point; }
};

// A transform by a constant matrix, whose zeros cost nothing.
template <int ROWS, int COLUMNS, const float (&MATRIX)[ROWS][COLUMNS], bool TRANSPOSES> struct ByMatrix {
    static constexpr int FROM = TRANSPOSES ? ROWS : COLUMNS, TO = TRANSPOSES ? COLUMNS : ROWS;
    INLINE void apply(const v *from, v *to) {
        UNROLL for (int i = 0; i < TO; i++) {
            to[i] = all(-0.f);
            UNROLL for (int j = 0; j < FROM; j++)
                if (const float entry = TRANSPOSES ? MATRIX[j][i] : MATRIX[i][j]; entry != 0) to[i] += entry * from[j];
        }
    }
};

// Four outputs of three taps with stride 2 from 9 products in place of 12. The outer taps meet the even inputs by
// F(4, 2) at the points 0, ±1, 2 and infinity. The middle tap meets the four odd inputs directly.
struct Strided {
    static constexpr int M = 4, R = 3, STRIDE = 2, N = 9;
    static constexpr float BT[9][9] = {{2, 0, -1, 0, -2, 0, 1},
                                       {0, 0, -2, 0, -1, 0, 1},
                                       {0, 0, 2, 0, -3, 0, 1},
                                       {0, 0, -1, 0, 0, 0, 1},
                                       {0, 0, 2, 0, -1, 0, -2, 0, 1},
                                       {0, 1},
                                       {0, 0, 0, 1},
                                       {0, 0, 0, 0, 0, 1},
                                       {0, 0, 0, 0, 0, 0, 0, 1}};
    static constexpr float G[6][3] = {{.5f, 0, 0},           {-.5f, 0, -.5f}, {-1.f / 6, 0, 1.f / 6},
                                      {1.f / 6, 0, 1.f / 3}, {0, 0, 1},       {0, 1, 0}};
    static constexpr float AT[4][9] = {
        {1, 1, 1, 1, 0, 1}, {0, 1, -1, 2, 0, 0, 1}, {0, 1, 1, 4, 0, 0, 0, 1}, {0, 1, -1, 8, 1, 0, 0, 0, 1}};
    using Inputs = ByMatrix<9, 9, BT, false>;
    using InputGradient = ByMatrix<9, 9, BT, true>;
    using Filter = ByMatrix<6, 3, G, false>;
    using FilterGradient = ByMatrix<6, 3, G, true>;
    using Outputs = ByMatrix<4, 9, AT, false>;
    using OutputGradient = ByMatrix<4, 9, AT, true>;
    static constexpr int filter_point(int point) { return min(point, 5); }
};

// For the one row of a sequence.
struct Identity {
    static constexpr int FROM = 1, TO = 1;
    INLINE void apply(const v *from, v *to) { to[0] = from[0]; }
};

// Y · tile · Xᵀ for one vector of channels, of which read(i, j) gives the numbers and write(i, j, x) takes the results.
template <class Y, class X, class Read, class Write> INLINE void transform(Read read, Write write) {
    v half[Y::TO][X::FROM];
    UNROLL for (int j = 0; j < X::FROM; j++) {
        v in[Y::FROM], out[Y::TO];
        UNROLL for (int i = 0; i < Y::FROM; i++) {
            v x = read(i, j);
            HOLD(x);
            in[i] = x;
        }
        Y::apply(in, out);
        UNROLL for (int i = 0; i < Y::TO; i++)
            half[i][j] = out[i];
    }
    UNROLL for (int i = 0; i < Y::TO; i++) {
        v out[X::TO];
        X::apply(half[i], out);
        UNROLL for (int j = 0; j < X::TO; j++)
            write(i, j, out[j]);
    }
}

}  // namespace conv2d
