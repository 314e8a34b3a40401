// The loss and gradient of recipes.images.networks.strided_cnn, for one worker's batch.
//
// compiled_cnn.py compiles this file with REAL (float or double), IMAGES (a multiple of 16) and PADDED (the side of a
// padded image). Activations are [pixel][image][channel], so a convolution is a sum of small matrix products, one for
// each position of its kernel. Weights and gradients arrive and leave in torch's order.

#include <algorithm>
#include <cmath>
#include <cstdint>
#include <cstring>

#define UNROLLED _Pragma("GCC unroll 16")

namespace {

using Real = REAL;
constexpr int LANES = 16, CLASSES = 10;
typedef Real Vector __attribute__((vector_size(LANES * sizeof(Real))));

template <int Pixels, int Channels>
struct Activations {
    // The spare row keeps the pixels of one image out of the same set of the cache.
    Vector values[Pixels][IMAGES + 1][Channels / LANES];
    const Real *scalars(int pixel) const { return reinterpret_cast<const Real *>(values[pixel]); }
};

// The operands of a sum of matrix products.
struct Products {
    const Real *left[16];
    const Vector *right[16];
    int count = 0;
    void add(const Real *a, const Vector *b) { left[count] = a, right[count++] = b; }
};

// Write the sum of the products of M x K and K x N matrices. The left ones have the given strides.
template <int M, int K, int N, int RowStride, int ColumnStride>
void multiply(const Products &products, Vector *result) {
    constexpr int VECTORS = N / LANES, ROWS = 16 / VECTORS;  // 16 sums stay in registers
    for (int first = 0; first < M; first += ROWS) {
        Vector sums[ROWS][VECTORS];
        UNROLLED for (int i = 0; i < 16; i++) sums[i / VECTORS][i % VECTORS] = Vector{};
        for (int term = 0; term < products.count; term++) {
            const Real *a = products.left[term] + first * RowStride;
            const Vector *b = products.right[term];
            _Pragma("GCC unroll 4") for (int k = 0; k < K; k++, a += ColumnStride, b += VECTORS)
                UNROLLED for (int row = 0; row < ROWS; row++)
                    UNROLLED for (int v = 0; v < VECTORS; v++) sums[row][v] += a[row * RowStride] * b[v];
        }
        UNROLLED for (int row = 0; row < ROWS; row++)
            UNROLLED for (int v = 0; v < VECTORS; v++) result[(first + row) * VECTORS + v] = sums[row][v];
    }
}

// A convolution with a stride of 2. Its outputs are filled up with zeros to whole vectors.
template <int In, int Outputs, int Side, int Kernel, int Padding>
struct Convolution {
    static constexpr int OUT = (Outputs + LANES - 1) / LANES * LANES, TAPS = Kernel * Kernel, HALF = Side / 2;
    static constexpr int PARAMETERS = Outputs * In * TAPS;
    using Input = Activations<Side * Side, In>;
    using Output = Activations<HALF * HALF, OUT>;
    using Matrices = Vector[TAPS][In * OUT / LANES + 1];  // with a spare vector, as in Activations
    Matrices weights, transposed, gradients;

    // Return the input pixel that an output pixel reads at a position of the kernel, or -1 in the padding.
    static int source(int pixel, int tap) {
        int row = pixel / HALF * 2 + tap / Kernel - Padding, column = pixel % HALF * 2 + tap % Kernel - Padding;
        return row < 0 || column < 0 || row >= Side || column >= Side ? -1 : row * Side + column;
    }

    void forward(const Real *parameters, const Input &x, Output &y) {
        for (int tap = 0; tap < TAPS; tap++)
            for (int out = 0; out < Outputs; out++)
                UNROLLED for (int in = 0; in < In; in++) {
                    const Real weight = parameters[(out * In + in) * TAPS + tap];
                    reinterpret_cast<Real *>(weights[tap])[in * OUT + out] = weight;
                    reinterpret_cast<Real *>(transposed[tap])[out * In + in] = weight;
                }
        for (int pixel = 0; pixel < HALF * HALF; pixel++) {
            Products products;
            for (int tap = 0; tap < TAPS; tap++)
                if (int from = source(pixel, tap); from >= 0) products.add(x.scalars(from), weights[tap]);
            multiply<IMAGES, In, OUT, In, 1>(products, y.values[pixel][0]);
        }
    }

    // Write the parameters' gradient, and replace x by its gradient before the ReLU that produced it.
    void backward(Real *gradient, Input &x, const Output &dy) {
        Products of_input[Side * Side];
        for (int tap = 0; tap < TAPS; tap++) {
            Products products;
            for (int pixel = 0; pixel < HALF * HALF; pixel++)
                if (int from = source(pixel, tap); from >= 0) {
                    products.add(x.scalars(from), dy.values[pixel][0]);
                    of_input[from].add(dy.scalars(pixel), transposed[tap]);
                }
            multiply<In, IMAGES, OUT, 1, In>(products, gradients[tap]);
        }
        for (int pixel = 0; pixel < Side * Side; pixel++) {
            Vector dx[IMAGES * In / LANES], *value = x.values[pixel][0];
            multiply<IMAGES, OUT, In, OUT, 1>(of_input[pixel], dx);
            for (int i = 0; i < IMAGES * In / LANES; i++) value[i] = value[i] > 0 ? dx[i] : Vector{};
        }
        for (int tap = 0; tap < TAPS; tap++)
            for (int out = 0; out < Outputs; out++)
                UNROLLED for (int in = 0; in < In; in++)
                    gradient[(out * In + in) * TAPS + tap] = reinterpret_cast<Real *>(gradients[tap])[in * OUT + out];
    }
};

// A batch of 32 x 32 crops of padded images, which are normalized when they are read.
struct Crops {
    const uint8_t *pixels;
    const int64_t *starts;
    const Real *mean, *deviation;

    void read(int image, Real (&crop)[3][32][32]) const {
        const uint8_t *from = pixels + starts[image];
        for (int channel = 0; channel < 3; channel++, from += PADDED * PADDED) {
            alignas(Vector) uint8_t window[32 * 32];
            UNROLLED for (int row = 0; row < 32; row++) std::memcpy(window + 32 * row, from + PADDED * row, 32);
            const Real scale = 1 / deviation[channel], shift = -mean[channel] * scale;
            Real *plane = reinterpret_cast<Real *>(crop[channel]);
            for (int i = 0; i < 32 * 32; i++) plane[i] = window[i] * scale + shift;
        }
    }

    // Start to load a row of the next image, counted over all channels, while this image is computed.
    void prefetch(int image, int row) const {
        __builtin_prefetch(pixels + starts[(image + 1) % IMAGES] + (row / 32 * PADDED + row % 32) * PADDED, 0, 2);
    }
};

// The first convolution, of patches of 4 x 4 pixels. It reads one image at a time, which then stays in the cache.
struct Patches {
    static constexpr int PARAMETERS = 16 * 48;
    using Output = Activations<64, 16>;
    alignas(Vector) Real crop[3][32][32];

    void forward(const Real *parameters, const Crops &x, Output &y) {
        Vector weights[48];
        for (int i = 0; i < PARAMETERS; i++) weights[i % 48][i / 48] = parameters[i];
        for (int image = 0; image < IMAGES; image++) {
            x.read(image, crop);
            for (int first = 0; first < 64; first += 16) {
                Vector sums[16];
                UNROLLED for (int i = 0; i < 16; i++) sums[i] = Vector{};
                for (int row = 0; row < 12; row++) {  // of a patch, counted over all channels
                    const Real *a = crop[row / 4][first / 2 + row % 4];
                    UNROLLED for (int i = 0; i < 2; i++) x.prefetch(image, first / 16 * 24 + 2 * row + i);
                    UNROLLED for (int column = 0; column < 4; column++)
                        UNROLLED for (int i = 0; i < 16; i++)
                            sums[i] += a[i / 8 * 128 + i % 8 * 4 + column] * weights[4 * row + column];
                }
                UNROLLED for (int i = 0; i < 16; i++) y.values[first + i][image][0] = sums[i];
            }
        }
    }

    void backward(Real *gradient, const Crops &x, const Output &dy) {
        Vector gradients[48] = {};
        for (int image = 0; image < IMAGES; image++) {
            x.read(image, crop);
            for (int channel = 0; channel < 3; channel++) {
                Vector sums[16];
                UNROLLED for (int i = 0; i < 16; i++) sums[i] = Vector{};
                for (int row = 0; row < 8; row++) {  // of patches
                    const Real *a = crop[channel][4 * row];
                    UNROLLED for (int i = 0; i < 4; i++) x.prefetch(image, 32 * channel + 4 * row + i);
                    UNROLLED for (int column = 0; column < 8; column++)
                        UNROLLED for (int i = 0; i < 16; i++)
                            sums[i] += a[i / 4 * 32 + i % 4 + 4 * column] * dy.values[8 * row + column][image][0];
                }
                UNROLLED for (int i = 0; i < 16; i++) gradients[channel * 16 + i] += sums[i];
            }
        }
        for (int i = 0; i < PARAMETERS; i++) gradient[i] = gradients[i % 48][i / 48];
    }
};

// Batch normalization, followed by a ReLU.
template <int Pixels, int Channels>
struct Norm {
    static constexpr int PARAMETERS = 2 * Channels, VECTORS = Channels / LANES;
    static constexpr Real COUNT = Pixels * IMAGES, EPSILON = 1e-5;
    Activations<Pixels, Channels> x, y;
    Vector mean[VECTORS], inverse_deviation[VECTORS], affine[2][VECTORS];

    // Write the mean of term(pixel, image, v) for each v. Partial sums per pixel limit the rounding error.
    template <class Term>
    static void average(Vector *result, Term term) {
        std::fill_n(result, VECTORS, Vector{});
        for (int pixel = 0; pixel < Pixels; pixel++) {
            Vector sums[4][VECTORS] = {};
            for (int image = 0; image < IMAGES; image += 4)
                UNROLLED for (int i = 0; i < 4; i++)
                    UNROLLED for (int v = 0; v < VECTORS; v++) sums[i][v] += term(pixel, image + i, v);
            for (int v = 0; v < VECTORS; v++) result[v] += (sums[0][v] + sums[1][v] + sums[2][v] + sums[3][v]) / COUNT;
        }
    }

    template <class Term>
    static void assign(Activations<Pixels, Channels> &result, Term term) {
        for (int pixel = 0; pixel < Pixels; pixel++)
            for (int image = 0; image < IMAGES; image++)
                UNROLLED for (int v = 0; v < VECTORS; v++) result.values[pixel][image][v] = term(pixel, image, v);
    }

    Vector centred(int pixel, int image, int v) const { return x.values[pixel][image][v] - mean[v]; }
    Vector normalized(int pixel, int image, int v) const { return centred(pixel, image, v) * inverse_deviation[v]; }

    // Compute y from x, and write the means and the unbiased variances.
    void forward(const Real *parameters, Real *statistics) {
        Vector variance[VECTORS];
        std::memcpy(affine, parameters, sizeof affine);
        average(mean, [&](int p, int i, int v) { return x.values[p][i][v]; });
        average(variance, [&](int p, int i, int v) { return centred(p, i, v) * centred(p, i, v); });
        for (int c = 0; c < Channels; c++) {
            inverse_deviation[c / LANES][c % LANES] = 1 / std::sqrt(variance[c / LANES][c % LANES] + EPSILON);
            statistics[c] = mean[c / LANES][c % LANES];
            statistics[Channels + c] = variance[c / LANES][c % LANES] * COUNT / (COUNT - 1);
        }
        assign(y, [&](int p, int i, int v) {
            Vector value = normalized(p, i, v) * affine[0][v] + affine[1][v];
            return value < 0 ? Vector{} : value;
        });
    }

    // Write the parameters' gradient, and replace x by its gradient. y holds the gradient before the ReLU.
    void backward(Real *gradient) {
        Vector along[VECTORS], shift[VECTORS];
        average(along, [&](int p, int i, int v) { return y.values[p][i][v] * normalized(p, i, v); });
        average(shift, [&](int p, int i, int v) { return y.values[p][i][v]; });
        for (int c = 0; c < Channels; c++) {
            gradient[c] = along[c / LANES][c % LANES] * COUNT;
            gradient[Channels + c] = shift[c / LANES][c % LANES] * COUNT;
        }
        assign(x, [&](int p, int i, int v) {
            return (y.values[p][i][v] - shift[v] - normalized(p, i, v) * along[v]) * affine[0][v] * inverse_deviation[v];
        });
    }
};

// Return the mean cross-entropy of the logits plus the bias, write the bias's gradient, and replace the logits by theirs.
Real cross_entropy(const Real *bias, Real *gradient, Activations<1, LANES> &logits, const int64_t *labels) {
    Real loss = 0;
    std::fill_n(gradient, CLASSES, 0);
    for (int image = 0; image < IMAGES; image++) {
        Real *z = reinterpret_cast<Real *>(logits.values[0][image]), sum = 0;
        for (int c = 0; c < CLASSES; c++) z[c] += bias[c];
        const Real largest = *std::max_element(z, z + CLASSES), right = z[labels[image]];
        for (int c = 0; c < CLASSES; c++) sum += z[c] = std::exp(z[c] - largest);
        loss += std::log(sum) + largest - right;
        for (int c = 0; c < CLASSES; c++) gradient[c] += z[c] = (z[c] / sum - (c == labels[image])) / IMAGES;
    }
    return loss / IMAGES;
}

Patches first;
Norm<64, 16> first_norm;
Convolution<16, 32, 8, 3, 1> second;
Norm<16, 32> second_norm;
Convolution<32, 64, 4, 3, 1> third;
Norm<4, 64> third_norm;
Convolution<64, CLASSES, 2, 2, 0> linear;  // Flatten and Linear
Activations<1, LANES> logits;

}  // namespace

// Write a worker's gradient, and the means and variances of each norm in turn, and return its loss.
extern "C" double write_gradient(const Real *weights, Real *gradient, Real *statistics, const uint8_t *pixels,
                                 const int64_t *starts, const int64_t *labels, const Real *mean, const Real *deviation) {
    const Crops crops{pixels, starts, mean, deviation};
    int at = 0;  // the place of the current layer's parameters
    first.forward(weights, crops, first_norm.x);
    first_norm.forward(weights + (at += first.PARAMETERS), statistics);
    second.forward(weights + (at += first_norm.PARAMETERS), first_norm.y, second_norm.x);
    second_norm.forward(weights + (at += second.PARAMETERS), statistics += first_norm.PARAMETERS);
    third.forward(weights + (at += second_norm.PARAMETERS), second_norm.y, third_norm.x);
    third_norm.forward(weights + (at += third.PARAMETERS), statistics += second_norm.PARAMETERS);
    linear.forward(weights + (at += third_norm.PARAMETERS), third_norm.y, logits);
    at += linear.PARAMETERS;
    const Real loss = cross_entropy(weights + at, gradient + at, logits, labels);
    linear.backward(gradient + (at -= linear.PARAMETERS), third_norm.y, logits);
    third_norm.backward(gradient + (at -= third_norm.PARAMETERS));
    third.backward(gradient + (at -= third.PARAMETERS), second_norm.y, third_norm.x);
    second_norm.backward(gradient + (at -= second_norm.PARAMETERS));
    second.backward(gradient + (at -= second.PARAMETERS), first_norm.y, second_norm.x);
    first_norm.backward(gradient + (at -= first_norm.PARAMETERS));
    first.backward(gradient, crops, first_norm.x);
    return loss;
}
