#include "chain/convolution.h"

#include "chain/winograd.h"
#include "matmul/product.h"

// ---- sizes ----------------------------------------------------------------------------------------------------------

Convolution::Convolution(const Options &o, const Parameter &weight, const Parameter &bias, int c, int h, int w,
                         bool first)
    : o(o), weight(weight), bias(bias) {
    channels = o.channels, height = ((h + 2 * o.py - o.ky) / o.sy + 1) / o.pool,
    width = ((w + 2 * o.px - o.kx) / o.sx + 1) / o.pool;
    ci = first ? c : pad_to_vector(c), co = pad_to_vector(channels);
    int rows = 0, columns = 0;
    if (o.ky == o.kx && (o.ky == 3 || o.ky == 5) && o.sy == 1 && o.sx == 1 && ci % W == 0) {
        // Larger tiles have fewer products, unless too much of the last ones lies beyond the map.
        const auto products = [&](int side) {
            const int m = side + 1 - o.ky;
            return (int64_t)side * side * ((height * o.pool + m - 1) / m) * ((width * o.pool + m - 1) / m);
        };
        read_side = products(8) < products(6) ? 8 : 6, tile_side = read_side + 1 - o.ky;
        if (read_side == 8) {
            by_tiles = o.ky == 3 ? &Convolution::winograd<8, 6> : &Convolution::winograd<8, 4>;
            weights_in = o.ky == 3 ? &Convolution::transform_weights<8, 3> : &Convolution::transform_weights<8, 5>;
        } else {
            by_tiles = o.ky == 3 ? &Convolution::winograd<6, 4> : &Convolution::winograd<6, 2>;
            weights_in = o.ky == 3 ? &Convolution::transform_weights<6, 3> : &Convolution::transform_weights<6, 5>;
        }
        tiles_y = (height * o.pool + tile_side - 1) / tile_side, tiles_x = (width * o.pool + tile_side - 1) / tile_side;
        rows = tiles_y * tile_side + o.ky - 1, columns = tiles_x * tile_side + o.kx - 1;
        tile_rows = (11 + tiles_x) / tiles_x;
        if (tile_rows > tiles_y) tile_rows = tiles_y;
    }
    in = MapLayout::of(c, h, w, ci, o.py, o.px, rows, columns);
    right = o.sx * ci, below = o.sy * in.row;
    frame_y = o.sy * (o.pool - 1), frame_x = o.sx * (o.pool - 1);
    wb_row = (o.kx + 2 * frame_x) * ci + W, wb_size = (o.ky + 2 * frame_y) * wb_row;
    dw_row = pad_to_vector(o.kx * ci), dw_size = o.ky * dw_row;
    wb.resize((size_t)co * wb_size), dw.resize((size_t)channels * dw_size), db.resize(co), biases.resize(co);
    if (tile_side) {
        const size_t products = read_side * read_side;
        wf.resize(products * ci * co), U.resize(products * ci * co), across.resize(read_side * in.row);
        V.resize(products * tile_rows * tiles_x * ci), M.resize(products * tile_rows * tiles_x * co);
    } else wf.resize((size_t)o.ky * o.kx * ci * co);
    const int Q = height * width;
    by_channel.resize((size_t)co * (Q + 8)), inputs.resize((size_t)co * (Q + 8)), in_channel.resize(co);
    by_pixel.resize((size_t)Q * (co + 8)), weights.resize((size_t)Q * (co + 8)), in_pixel.resize(Q);
    from.resize(Q + 8), to.resize(Q + 8);
    for_weights = GatherTiles(o.ky, dw_row / W),
    for_inputs = GatherTiles(o.ky + frame_y, pad_to_vector((o.kx + frame_x) * ci) / W);
}

void Convolution::reserve(int samples) {
    argmax.resize((size_t)samples * height * width * co);
    for (int oy = 0, q = 0; oy < height; oy++)
        for (int ox = 0; ox < width; ox++, q++) to[q] = out.at(oy, ox), from[q] = o.pool * (oy * below + ox * right);
}

// ---- weights in, gradients out: once a step -------------------------------------------------------------------------

template <int T, int K> void Convolution::transform_weights() {
    for (int out = 0; out < channels; out++)
        for (int i = 0; i < ci; i += W) {
            const float *w = &wb[(size_t)out * wb_size + frame_y * wb_row + frame_x * ci + i];
            v half[K][T];
            for (int ky = 0; ky < K; ky++) {
                v g[K];
                UNROLL for (int kx = 0; kx < K; kx++)
                    g[kx] = load(w + ky * wb_row + kx * ci);
                winograd_weights<T, K>(g, half[ky]);
            }
            for (int s = 0; s < T; s++) {
                v g[K], u[T];
                UNROLL for (int ky = 0; ky < K; ky++)
                    g[ky] = half[ky][s];
                winograd_weights<T, K>(g, u);
                UNROLL for (int t = 0; t < T; t++)
                    store(&U[((size_t)(t * T + s) * co + out) * ci + i], u[t]);
            }
        }
    for (size_t f = 0; f < T * T; f++) transpose(co, ci, &U[f * co * ci], ci, &wf[f * co * ci], co);
}

void Convolution::begin() {
    const int64_t *s = weight.stride;
    for (int out = 0; out < channels; out++)
        for (int ky = 0; ky < o.ky; ky++)
            for (int kx = 0; kx < o.kx; kx++) {
                const float *w = weight.value + out * s[0] + ky * s[2] + kx * s[3];
                float *to = &wb[(size_t)out * wb_size + (frame_y + ky) * wb_row + (frame_x + kx) * ci];
                if (s[1] == 1) memcpy(to, w, in.channels * sizeof(float));
                else
                    for (int i = 0; i < in.channels; i++) to[i] = w[i * s[1]];
            }
    if (bias.value) memcpy(biases, bias.value, channels * sizeof(float));
    if (tile_side) (this->*weights_in)();
    else
        for (int out = 0; out < co; out += out + 2 * W <= co ? 2 * W : W) {
            const int wide = out + 2 * W <= co ? 2 * W : W;
            for (int ky = 0; ky < o.ky; ky++)
                transpose(wide, o.kx * ci, &wb[(size_t)out * wb_size + (frame_y + ky) * wb_row + frame_x * ci], wb_size,
                          &wf[((size_t)out * o.ky + ky * wide) * o.kx * ci], wide);
        }
    dw.clear(), db.clear();
}

void Convolution::end(bool add) {
    const int64_t *s = weight.stride;
    if (weight.gradient)
        for (int out = 0; out < channels; out++)
            for (int ky = 0; ky < o.ky; ky++)
                for (int kx = 0; kx < o.kx; kx++) {
                    float *g = weight.gradient + out * s[0] + ky * s[2] + kx * s[3];
                    const float *d = &dw[(size_t)out * dw_size + ky * dw_row + kx * ci];
                    if (add || weight.is_tied)
                        for (int i = 0; i < in.channels; i++) g[i * s[1]] += d[i];
                    else if (s[1] == 1) memcpy(g, d, in.channels * sizeof(float));
                    else
                        for (int i = 0; i < in.channels; i++) g[i * s[1]] = d[i];
                }
    if (bias.gradient)
        for (int out = 0; out < channels; out++)
            bias.gradient[out] = add || bias.is_tied ? bias.gradient[out] + db[out] : db[out];
}

// ---- forward --------------------------------------------------------------------------------------------------------

typedef VECTOR(uint8_t, W) bytes;

// Adds the bias and applies pooling and ReLU to P sums: those of one pooling window, or P adjacent outputs.
template <int n, int P>
INLINE void emit(const float *bias, bool pool, bool has_relu, v (&sums)[P][n], float *out, int depth, uint8_t *win) {
    UNROLL for (int i = 0; i < n; i++) {
        const v b = load(bias + i * W);
        if (pool) {
            v best = sums[0][i];
            vi which = alli(0);
            UNROLL for (int p = 1; p < P; p++) {
                const v a = sums[p][i];
                const vi more = (a > best) | (a != a);  // as in torch, NaN wins
                best = more ? a : best, which = more ? alli(p) : which;
            }
            best += b;
            store(out + i * W, has_relu ? relu(best) : best);
            const bytes narrow = __builtin_convertvector(which, bytes);
            memcpy(win + i * W, &narrow, sizeof narrow);
        } else UNROLL
            for (int p = 0; p < P; p++) {
                const v a = sums[p][i] + b;
                store(out + p * depth + i * W, has_relu ? relu(a) : a);
            }
    }
}

// T: the inputs per row that an output reads, if known at compile time; else 0.
template <int n, int P, int T>
inline __attribute__((always_inline)) void Convolution::tile(const float *x, int ch, int oy, int ox, float *y,
                                                             uint8_t *win) const {
    v acc[P][n] = {};
    const float *src = x + o.pool * (oy * below + ox * right), *k = &wf[(size_t)ch * o.ky * o.kx * ci];
    const int taps = T ? T : o.kx * ci;
    int at[P];
    UNROLL for (int p = 0; p < P; p++)
        at[p] = o.pool == 2 ? p % 2 * right + p / 2 * below : p * right;
    for (int ky = 0; ky < o.ky; ky++, src += in.row) {
        const auto add = [&](int t) __attribute__((always_inline)) {
            v kk[n];
            UNROLL for (int i = 0; i < n; i++) {
                kk[i] = load(k + i * W);
                HOLD(kk[i]);
            }
            UNROLL for (int p = 0; p < P; p++) {
                const v b = all(src[t + at[p]]);
                UNROLL for (int i = 0; i < n; i++)
                    acc[p][i] += b * kk[i];
            }
            k += n * W;
        };
        if constexpr (T > 0) {
            UNROLL for (int t = 0; t < T; t++)
                add(t);
        } else NO_UNROLL
            for (int t = 0; t < taps; t++) add(t);
    }
    emit<n, P>(&biases[ch], o.pool == 2, o.relu, acc, y + out.at(oy, ox) + ch, co, win + (oy * width + ox) * co + ch);
}
template <int n, int T> void Convolution::direct(const float *x, int ch, float *y, uint8_t *win) const {
    for (int oy = 0; oy < height; oy++) {
        int ox = 0;
        if (o.pool == 2)
            for (; ox < width; ox++) tile<n, 4, T>(x, ch, oy, ox, y, win);
        for (; ox + 6 <= width; ox += 6) tile<n, 6, T>(x, ch, oy, ox, y, win);
        for (; ox + 3 <= width; ox += 3) tile<n, 3, T>(x, ch, oy, ox, y, win);
        for (; ox < width; ox++) tile<n, 1, T>(x, ch, oy, ox, y, win);
    }
}
template <int T> void Convolution::direct(const float *x, float *y, uint8_t *win) const {
    int ch = 0;
    for (; ch + 2 * W <= co; ch += 2 * W) direct<2, T>(x, ch, y, win);
    if (ch < co) direct<1, T>(x, ch, y, win);
}

// T is the side of an input tile, m that of an output tile.
template <int T, int m> void Convolution::winograd(const float *x, float *y, uint8_t *win) {
    for (int first = 0; first < tiles_y; first += tile_rows) {
        const int rows = tiles_y - first < tile_rows ? tiles_y - first : tile_rows, tiles = rows * tiles_x;
        for (int i = 0; i < rows; i++) {
            const float *src = x + (first + i) * m * in.row;
            for (int at = 0; at < (tiles_x * m + o.kx - 1) * ci; at += W) {
                v d[T], z[T];
                UNROLL for (int t = 0; t < T; t++)
                    d[t] = load(src + t * in.row + at);
                winograd_in(d, z);
                UNROLL for (int t = 0; t < T; t++)
                    store(&across[t * in.row + at], z[t]);
            }
            for (int t = 0; t < T; t++)
                for (int j = 0; j < tiles_x; j++)
                    for (int ch = 0; ch < ci; ch += W) {
                        v d[T], z[T];
                        UNROLL for (int s = 0; s < T; s++)
                            d[s] = load(&across[t * in.row + (m * j + s) * ci + ch]);
                        winograd_in(d, z);
                        UNROLL for (int s = 0; s < T; s++)
                            store(&V[((t * T + s) * tiles + i * tiles_x + j) * ci + ch], z[s]);
                    }
        }
        for (int f = 0; f < T * T; f++)
            multiply({tiles,
                      co,
                      ci,
                      {&V[f * tiles * ci], ci, 1},
                      {&wf[(size_t)f * ci * co], co, 1},
                      &M[f * tiles * co],
                      co});
        for (int i = 0; i < rows; i++)
            for (int j = 0; j < tiles_x; j++)
                for (int ch = 0; ch < co; ch += W) {
                    v half[m][T], z[m][m];
                    for (int s = 0; s < T; s++) {
                        v a[T], b[m];
                        UNROLL for (int t = 0; t < T; t++)
                            a[t] = load(&M[((t * T + s) * tiles + i * tiles_x + j) * co + ch]);
                        winograd_out(a, b);
                        UNROLL for (int k = 0; k < m; k++)
                            half[k][s] = b[k];
                    }
                    UNROLL for (int k = 0; k < m; k++)
                        winograd_out(half[k], z[k]);
                    const int oy = (first + i) * m / o.pool, ox = j * m / o.pool;
                    if (o.pool == 2) {
                        UNROLL for (int a = 0; a < m / 2; a++) UNROLL
                            for (int b = 0; b < m / 2; b++) {
                                v four[4][1] = {{z[2 * a][2 * b]},
                                                {z[2 * a][2 * b + 1]},
                                                {z[2 * a + 1][2 * b]},
                                                {z[2 * a + 1][2 * b + 1]}};
                                if (oy + a < height && ox + b < width)
                                    emit<1, 4>(&biases[ch], true, o.relu, four, y + out.at(oy + a, ox + b) + ch, co,
                                               win + ((oy + a) * width + ox + b) * co + ch);
                            }
                    } else UNROLL
                        for (int a = 0; a < m; a++) UNROLL
                            for (int b = 0; b < m; b++) {
                                v one[1][1] = {{z[a][b]}};
                                if (oy + a < height && ox + b < width)
                                    emit<1, 1>(&biases[ch], false, o.relu, one, y + out.at(oy + a, ox + b) + ch, co,
                                               win);
                            }
                }
    }
}

void Convolution::forward(const float *x, float *y, int s) {
    uint8_t *win = &argmax[(size_t)s * height * width * co];
    if (tile_side) return (this->*by_tiles)(x, y, win);
    switch (o.kx * ci) {  // common in first layers: images of one or three channels
    case 3:
        return direct<3>(x, y, win);
    case 5:
        return direct<5>(x, y, win);
    case 9:
        return direct<9>(x, y, win);
    case 15:
        return direct<15>(x, y, win);
    default:
        return direct<0>(x, y, win);
    }
}

// ---- backward -------------------------------------------------------------------------------------------------------

void Convolution::list_nonzero_gradients(const float *y, const float *dy, const uint8_t *win, bool for_pixels) {
    const int Q = height * width, slot = Q + 8, pixel_slot = co + 8;
    in_channel.clear(), in_pixel.clear();
    const vi8 step = {0, 1, 2, 3, 4, 5, 6, 7};
    const int to_weights = frame_y * wb_row + frame_x * ci, less_y = o.sy * wb_row, less_x = right;
    for (int q = 0; q < Q; q += 8)
        for (int c = 0; c < co; c += 8) {
            v8 g[8], won[8];
            const vi8 number = alli8(c) + step, real = number < channels, offset = number * wb_size + to_weights;
            UNROLL for (int j = 0; j < 8; j++) {
                g[j] = v8{}, won[j] = v8{};
                if (q + j >= Q) continue;
                g[j] = real ? load8(dy + to[q + j] + c) : v8{};
                if (o.relu) g[j] = load8(y + to[q + j] + c) > all8(0) ? g[j] : v8{};
                vi8 p = {};
                if (o.pool == 2) {
                    typedef VECTOR(uint8_t, 8) bytes8;
                    bytes8 b;
                    memcpy(&b, win + (size_t)(q + j) * co + c, 8);
                    p = __builtin_convertvector(b, vi8);
                    won[j] = (v8)((p & 1) * right + (p >> 1) * below);
                }
                if (for_pixels) {
                    const int at = (q + j) * pixel_slot + in_pixel[q + j];
                    in_pixel[q + j] +=
                        compress(g[j], offset - (p & 1) * less_x - (p >> 1) * less_y, &by_pixel[at], &weights[at]);
                }
            }
            transpose(g);
            if (o.pool == 2) transpose(won);
            const vi8 place = (vi8)load8((const float *)&from[q]);
            UNROLL for (int j = 0; j < 8; j++) {
                const size_t at = (size_t)(c + j) * slot + in_channel[c + j];
                in_channel[c + j] += compress(g[j], place + (vi8)won[j], &by_channel[at], &inputs[at]);
            }
        }
}

void Convolution::backward(const float *x, const float *y, float *dy, float *dx, int s) {
    const int Q = height * width;
    list_nonzero_gradients(y, dy, &argmax[(size_t)s * Q * co], dx != nullptr);
    for (int ch = 0; ch < channels; ch++) {
        const int n = in_channel[ch];
        const float *g = &by_channel[(size_t)ch * (Q + 8)];
        v some = {};
        int e = 0;
        for (; e + W <= n; e += W) some += load(g + e);
        float total = sum(some);
        for (; e < n; e++) total += g[e];
        db[ch] += total;
        if (weight.gradient)
            for (int i = 0; i < for_weights.count; i++) {
                const GatherTiles::Tile &p = for_weights.items[i];
                p.sum(n, &inputs[(size_t)ch * (Q + 8)], g, x + p.row * in.row + p.vector * W, in.row,
                      &dw[(size_t)ch * dw_size + p.row * dw_row + p.vector * W], dw_row);
            }
    }
    if (!dx) return;
    memset(dx, 0, in.size * sizeof(float));
    for (int i = 0; i < for_inputs.count; i++) {  // tile by tile, so that its weights stay in the L1 cache
        const GatherTiles::Tile &p = for_inputs.items[i];
        for (int q = 0; q < Q; q++)
            p.sum(in_pixel[q], &weights[q * (co + 8)], &by_pixel[q * (co + 8)], &wb[p.row * wb_row + p.vector * W],
                  wb_row, dx + from[q] + p.row * in.row + p.vector * W, in.row);
    }
}
