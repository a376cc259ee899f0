// Pooling with any window, stride and padding. The common 2×2 case is fused into the preceding convolution instead.
#pragma once
#include "chain/layer.h"

struct Pooling final : Layer {
    struct Options {
        int ky, kx, sy, sx, py, px;
        int mean;  // 0: maximum; 1: mean including the padding; 2: mean excluding it
    };
    const Options o;
    Pooling(const Options &o, int c, int h, int w) : o(o) {
        channels = c, height = (h + 2 * o.py - o.ky) / o.sy + 1, width = (w + 2 * o.px - o.kx) / o.sx + 1;
        in = MapLayout::of(c, h, w, pad_to_vector(c));
    }
    // Calls f(offset) for each input pixel in the window, and returns their number.
    template <class F> int window(int oy, int ox, F f) const {
        int n = 0;
        for (int y = oy * o.sy - o.py, ky = 0; ky < o.ky; ky++, y++)
            for (int x = ox * o.sx - o.px, kx = 0; kx < o.kx; kx++, x++)
                if (y >= 0 && y < in.height && x >= 0 && x < in.width) f(in.at(y, x)), n++;
        return n;
    }
    float mean_factor(int pixels) const { return 1.f / (o.mean == 1 ? o.ky * o.kx : pixels); }

    void forward(const float *x, float *y, int) override {
        for (int oy = 0; oy < height; oy++)
            for (int ox = 0; ox < width; ox++)
                for (int c = 0; c < in.depth; c += W) {
                    v result = o.mean ? all(0) : all(-INFINITY);
                    const int n = window(oy, ox, [&](int at) {
                        const v a = load(x + at + c);
                        result = o.mean ? result + a : (a > result) | (a != a) ? a : result;
                    });
                    store(y + out.at(oy, ox) + c, o.mean ? result * all(mean_factor(n)) : result);
                }
    }
    void backward(const float *x, const float *y, float *dy, float *dx, int) override {
        if (!dx) return;
        memset(dx, 0, in.size * sizeof(float));
        for (int oy = 0; oy < height; oy++)
            for (int ox = 0; ox < width; ox++)
                for (int c = 0; c < in.depth; c += W) {
                    v g = load(dy + out.at(oy, ox) + c);
                    const v top = load(y + out.at(oy, ox) + c);
                    if (o.mean) {
                        g *= all(mean_factor(window(oy, ox, [](int) {})));
                        window(oy, ox, [&](int at) { store(dx + at + c, load(dx + at + c) + g); });
                    } else
                        window(oy, ox, [&](int at) {  // the first maximum gets the gradient, as in torch
                            const vi is_max = load(x + at + c) == top;
                            store(dx + at + c, load(dx + at + c) + (is_max ? g : all(0)));
                            g = is_max ? all(0) : g;
                        });
                }
    }
};
