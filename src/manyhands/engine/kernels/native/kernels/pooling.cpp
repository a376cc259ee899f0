// Pooling, upsampling and padding of images [batch, height, width, channels], and their gradients.
//
// All of them compute a pixel from a few rows times a few columns of the source, which Python lists for each axis. The
// transposed lists give the gradient, so every kernel writes each of its pixels once.
#include "runtime/program.h"

namespace {

// Place i of the result uses the source's places taps[k], for starts[i] ≤ k < starts[i + 1].
struct Axis {
    Int size, source_size;
    const int32_t *starts, *taps;
    explicit Axis(const int32_t *table)
        : size(table[0]), source_size(table[1]), starts(table + 2), taps(starts + size + 1) {}
};

// N vectors of one pixel's channels; only a single one may be partial.
template <int N> struct Piece {
    static constexpr int VECTORS = N;
    Int place, source;  // of its first number in the result, and of that channel in the source's first pixel
    int h, w, lanes;
};

template <int N, class F> INLINE void for_row(Int place, Int source, int h, Int width, Int channels, int lanes, F f) {
    NO_UNROLL for (int w = 0; w < width; w++)
        f(Piece<N>{place + w * channels, source, h, w, lanes});
}

// Calls f(Piece) for the thread's rows of the result, or for its channels of a single row.
template <class F>
INLINE void for_pieces(Thread thread, Int batch, const Axis &rows, const Axis &columns, Int channels, F f) {
    const Thread alone{{0, 1}, nullptr};
    const Thread down = batch * rows.size > 1 ? thread : alone, across = batch * rows.size > 1 ? alone : thread;
    const Int vectors = (channels + W - 1) / W, left = across.first(vectors) * W;
    const Int right = std::min(across.last(vectors) * W, channels);
    for (Int row = down.first(batch * rows.size), last = down.last(batch * rows.size); row < last; row++) {
        const Int place = row * columns.size * channels, h = row % rows.size;
        const Int source = row / rows.size * rows.source_size * columns.source_size * channels;
        Int j = left;
        for (; j + 4 * W <= right; j += 4 * W) for_row<4>(place + j, source + j, h, columns.size, channels, W, f);
        for (; j + 2 * W <= right; j += 2 * W) for_row<2>(place + j, source + j, h, columns.size, channels, W, f);
        for (; j + W <= right; j += W) for_row<1>(place + j, source + j, h, columns.size, channels, W, f);
        if (j < right) for_row<1>(place + j, source + j, h, columns.size, channels, int(right - j) & (W - 1), f);
    }
}

// Calls f(number of the source's pixel, entry in the list of rows, entry in that of columns), row by row.
template <int N, class F> INLINE void for_taps(const Axis &rows, const Axis &columns, const Piece<N> &piece, F f) {
    const int first = columns.starts[piece.w], last = columns.starts[piece.w + 1];
    NO_UNROLL for (int r = rows.starts[piece.h], end = rows.starts[piece.h + 1]; r < end; r++) {
        const int row = rows.taps[r] * columns.source_size;
        NO_UNROLL for (int c = first; c < last; c++)
            f(row + columns.taps[c], r, c);
    }
}

// A weighted sum of the taps.
void resample(Thread thread, const float *x, float *y, Int batch, Int channels, const int32_t *row_table,
              const int32_t *column_table, const float *row_weights, const float *column_weights) {
    const Axis rows(row_table), columns(column_table);
    for_pieces(
        thread, batch, rows, columns, channels, LAMBDA(auto piece) {
            constexpr int N = piece.VECTORS;
            v sums[N] = {};
            for_taps(
                rows, columns, piece, LAMBDA(int pixel, int r, int c) {
                    const v weight = all(row_weights[r] * column_weights[c]);
            UNROLL for (int k = 0; k < N; k++)
                        sums[k] += weight * load(x + piece.source + pixel * channels + k * W, piece.lanes);
                });
        UNROLL for (int k = 0; k < N; k++)
                store(y + piece.place + k * W, sums[k], piece.lanes);
        });
}

// `winners` gets the int32 number of the source's pixel. As in torch the first maximum wins, or the last NaN. With a
// `floor` of zero, not −∞, this is the pooling of relu(x). No window is empty.
void max_pool(Thread thread, const float *x, float *y, float *winners, Int batch, Int channels,
              const int32_t *row_table, const int32_t *column_table, float floor) {
    const Axis rows(row_table), columns(column_table);
    for_pieces(
        thread, batch, rows, columns, channels, LAMBDA(auto piece) {
            constexpr int N = piece.VECTORS;
            const int first =
                rows.taps[rows.starts[piece.h]] * columns.source_size + columns.taps[columns.starts[piece.w]];
            v best[N];
            vi winner[N];
        UNROLL for (int k = 0; k < N; k++)
                best[k] = all(floor), winner[k] = alli(first);
            for_taps(
                rows, columns, piece, LAMBDA(int pixel, int, int) {
            UNROLL for (int k = 0; k < N; k++) {
                        const v next = load(x + piece.source + pixel * channels + k * W, piece.lanes);
                        const vi wins = (next > best[k]) | (next != next);
                        winner[k] = wins ? alli(pixel) : winner[k];
                        best[k] = wins ? next : best[k];
                    }
                });
        UNROLL for (int k = 0; k < N; k++) {
                store(y + piece.place + k * W, best[k], piece.lanes);
                store(winners + piece.place + k * W, (v)winner[k], piece.lanes);
            }
        });
}

// The tables are the transposed ones.
void max_pool_backward(Thread thread, const float *gradient, const float *winners, float *dx, Int batch, Int channels,
                       const int32_t *row_table, const int32_t *column_table) {
    const Axis rows(row_table), columns(column_table);
    for_pieces(
        thread, batch, rows, columns, channels, LAMBDA(auto piece) {
            constexpr int N = piece.VECTORS;
            const vi own = alli(piece.h * columns.size + piece.w);
            v sums[N] = {};
            for_taps(
                rows, columns, piece, LAMBDA(int pixel, int, int) {
            UNROLL for (int k = 0; k < N; k++) {
                        const Int place = piece.source + pixel * channels + k * W;
                        const v sum = sums[k] + load(gradient + place, piece.lanes);
                        sums[k] = (vi)load(winners + place, piece.lanes) == own ? sum : sums[k];
                    }
                });
        UNROLL for (int k = 0; k < N; k++)
                store(dx + piece.place + k * W, sums[k], piece.lanes);
        });
}

// Torch's indices, which are dense in either layout. Usually nobody reads them, and this instruction is dropped.
void widen_winners(Thread thread, const int32_t *winners, Int *indices, Int batch, Int pixels, Int channels,
                   Int pixel_stride, Int channel_stride) {
    for (Int n = thread.first(batch), last = thread.last(batch); n < last; n++)
        for (Int pixel = 0; pixel < pixels; pixel++)
            for (Int c = 0; c < channels; c++)
                indices[n * pixels * channels + pixel * pixel_stride + c * channel_stride] =
                    winners[(n * pixels + pixel) * channels + c];
}

}  // namespace

INSTRUCTION(resample)
INSTRUCTION(max_pool)
INSTRUCTION(max_pool_backward)
INSTRUCTION(widen_winners)
