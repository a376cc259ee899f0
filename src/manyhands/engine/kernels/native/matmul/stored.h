// A product as it lies in memory: its matrices may be in half precision, and only some of its rows or terms may count.
// Both are resolved while blocks are copied into the cache, so no weight ever exists in float32 as a whole.
#pragma once
#include "matmul/product.h"
#include "simd/half.h"

template <Format F> INLINE v load_as(const void *data, Int i, int lanes = W) {
    if constexpr (F == Format::FLOAT32) return load((const float *)data + i, lanes);
    half::Packed x = {};
    std::memcpy(&x, (const uint16_t *)data + i, 2 * lanes);
    return half::unpack<F>(x);
}

// The instance of a function template for a format.
#define FOR_FORMAT(format, f)                                                                                          \
    (format == Format::FLOAT32    ? f<Format::FLOAT32>                                                                 \
     : format == Format::BFLOAT16 ? f<Format::BFLOAT16>                                                                \
                                  : f<Format::FLOAT16>)

struct StoredMatrix {
    void *data;
    Format format;
    Int row, column;

    bool is_half() const { return format != Format::FLOAT32; }
    Int get_item_B() const { return is_half() ? 2 : 4; }
    StoredMatrix skip(Int elements) const { return {(char *)data + elements * get_item_B(), format, row, column}; }
    StoredMatrix from(Int i, Int j) const { return skip(i * row + j * column); }
    StoredMatrix transposed() const { return {data, format, column, row}; }
    StridedMatrix as_floats() const { return {(const float *)data, row, column}; }
};

// Some indices of a dim: `count` of a list, or else of all integers, from place `first` on.
struct Indices {
    Int count, first = 0;
    const Int *list = nullptr;

    Int operator[](Int i) const { return list ? list[first + i] : first + i; }
    Indices take(Int start, Int limit) const { return {std::min(limit, count - start), first + start, list}; }
};

// As `MatrixProduct`, whose addend is float32 here too. A result is rounded once, after its whole sum.
// A list of rows needs contiguous rows of A. One of terms needs contiguous columns of A and rows of B.
struct StoredProduct {
    Indices rows;
    Int columns;
    Indices terms;
    StoredMatrix a, b, c;
    const float *addend;
    Int addend_row;
    float scale;

    StoredProduct take_rows(Int start, Int limit) const {
        StoredProduct p = *this;
        p.rows = rows.take(start, limit);
        return p;
    }
    StoredProduct take_terms(Int start, Int limit) const {
        StoredProduct p = *this;
        p.terms = terms.take(start, limit);
        return p;
    }
    StoredProduct take_columns(Int start, Int limit) const {
        StoredProduct p = *this;
        p.columns = std::min(limit, columns - start);
        p.b = b.from(0, start);
        p.c = c.from(0, start);
        if (addend) p.addend += start;
        return p;
    }
    // Write the i-th of its rows; zeros for null.
    void write_row(Int i, const float *values) const {
        void *to = c.from(rows[i], 0).data;
        if (!values) std::memset(to, 0, columns * c.get_item_B());
        else if (c.is_half()) half::narrow_row(c.format, values, columns, (uint16_t *)to, 1);
        else if (to != values) std::memcpy(to, values, columns * sizeof(float));
    }
    bool is_plain() const { return !(a.is_half() || b.is_half() || c.is_half() || rows.list || terms.list); }
    MatrixProduct as_plain() const {
        const MatrixProduct whole{0,     0,      0,          a.as_floats(), b.as_floats(), (float *)c.data,
                                  c.row, addend, addend_row, scale};
        return take_block(take_depth(whole, terms.first, terms.first + terms.count), rows.first, rows.count, 0,
                          columns);
    }
};

INLINE StoredProduct to_stored(const MatrixProduct &p) {
    const auto convert = [](StridedMatrix x) { return StoredMatrix{(void *)x.data, Format::FLOAT32, x.row, x.column}; };
    return {{p.rows}, p.columns,    {p.depth}, convert(p.a), convert(p.b), convert({p.c, p.c_row, 1}),
            p.addend, p.addend_row, p.scale};
}

// Whether `multiply_packed` takes a product, and is the fastest way for it.
INLINE bool suits_packing(const StoredProduct &p) {
    if (p.terms.count < 64 || p.columns < 2 * W || (p.terms.count + p.rows.count) * p.columns < 32768) return false;
    return (p.a.row == 1 || p.a.column == 1) && (p.b.row == 1 || p.b.column == 1);
}

// Compute a large product on this thread. It leaves `thread_scratch` alone.
void multiply_packed(const StoredProduct &product);
