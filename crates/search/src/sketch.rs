//! Sketches: vectors rounded to one byte per component, which bound the exact distance.
//!
//! By the Cauchy-Schwarz inequality, rounding a vector changes its dot product with another by at
//! most the length of the error times the other's length. The bounds also cover the floating-point
//! error of [`measure`], so they never exclude a true neighbor.

use std::{iter, ops::RangeInclusive};

use crate::vector::{Metric, VectorFormat, measure};

/// The lengths at which no exact distance overflows, and underflow is negligible.
const REGULAR_NORMS: RangeInclusive<f64> = 1e-12..=1e12;

/// An approximation of a vector. It's never stored, and never affects a result.
#[derive(Debug, Clone, PartialEq)]
pub struct Sketch<T = i8> {
    components: Box<[T]>,
    /// The value of one unit of a component.
    scale: f32,
    /// The length of the exact vector, or NaN unless it's zero or regular.
    norm: f32,
    /// The distance from the exact vector.
    error: f32,
}

impl Sketch {
    /// Approximate memory of a cached sketch, apart from its components.
    pub const OVERHEAD_BYTES: usize = 104;

    /// Rounds a stored vector.
    pub fn new(format: VectorFormat, vector: &[u8]) -> Sketch {
        round(format, vector, i8::MAX, |number| number as i8)
    }

    /// Returns one number for each dimension.
    pub fn components(&self) -> &[i8] {
        &self.components
    }
}

/// A query's vector, rounded to at most 16 bits, so that it adds almost no error.
pub(crate) struct Probe {
    sketch: Sketch<i16>,
    metric: Metric,
    /// Twice the greatest relative error of a sum in 16 lanes of `f32`.
    tolerance: f64,
    /// The exact distance of zero vectors, which are common placeholders and thus cause many ties.
    zero_distance: f64,
}

impl Probe {
    pub(crate) fn new(format: VectorFormat, metric: Metric, vector: &[u8]) -> Probe {
        let tolerance = (format.dimensions / 16 + 40) as f64 * f64::from(f32::EPSILON);
        let zero_distance = measure(format.component, metric, vector)(&vec![0; vector.len()]);
        // No dot product may overflow. Even the longest vectors keep ten bits.
        let max = i16::try_from(i32::MAX as usize / (127 * format.dimensions)).unwrap_or(i16::MAX);
        let sketch = round(format, vector, max, |number| number as i16);
        Probe { sketch, metric, tolerance, zero_distance }
    }

    /// Returns the least and the greatest possible distance, where NaN is above all numbers.
    #[inline]
    pub(crate) fn bounds(&self, other: &Sketch) -> (f64, f64) {
        let own = &self.sketch;
        let tolerance = self.tolerance;
        let units = f64::from(dot(&own.components, &other.components));
        let own_norm = f64::from(own.norm);
        let norm = f64::from(other.norm);
        let error = f64::from(other.error);
        let product = units * f64::from(own.scale) * f64::from(other.scale);
        let slack = own_norm * error + f64::from(own.error) * (norm + error);
        let norms = own_norm * norm;
        let (distance, slack) = match self.metric {
            _ if norm == 0.0 => (self.zero_distance, 0.0),
            _ if norms.is_nan() => return (f64::NEG_INFINITY, f64::NAN),
            Metric::L2 => {
                let squares = own_norm * own_norm + norm * norm;
                (squares - 2.0 * product, 2.0 * (slack + tolerance * squares))
            }
            _ if own_norm == 0.0 => (self.zero_distance, 0.0),
            Metric::InnerProduct => (1.0 - product, slack + tolerance * (1.0 + norms)),
            Metric::Cosine => (1.0 - product / norms, slack / norms + 2.0 * tolerance),
        };
        (distance - slack, distance + slack)
    }
}

fn round<T: Copy + Into<f64>>(
    format: VectorFormat,
    vector: &[u8],
    max: T,
    truncate: impl Fn(f64) -> T,
) -> Sketch<T> {
    let numbers = format.component.decode(vector);
    let (largest, squares) = numbers.iter().fold((0.0, 0.0), |(max, sum), x| (x.abs().max(max), sum + x * x));
    let norm = libm::sqrt(squares);
    if !REGULAR_NORMS.contains(&norm) {
        let norm = if largest == 0.0 && norm == 0.0 { 0.0 } else { f32::NAN };
        return Sketch {
            components: vec![truncate(0.0); numbers.len()].into(),
            scale: 0.0,
            norm,
            error: 0.0,
        };
    }
    let factor = max.into() / largest;
    let scale = (largest / max.into()) as f32;
    let components: Box<[T]> = numbers.iter().map(|x| truncate(x * factor + 0.5_f64.copysign(*x))).collect();
    let errors = iter::zip(&numbers, &components).map(|(x, units)| x - f64::from(scale) * (*units).into());
    let error = libm::sqrt(errors.map(|error| error * error).sum()) as f32;
    Sketch { components, scale, norm: norm as f32, error }
}

fn dot(query: &[i16], vector: &[i8]) -> i32 {
    #[cfg(target_arch = "x86_64")]
    if is_x86_feature_detected!("avx2") {
        #[expect(unsafe_code, reason = "this CPU has the instructions")]
        return unsafe { dot_avx2(query, vector) };
    }
    dot_portable(query, vector)
}

/// Inlining this would make the AVX2 path save registers for it.
#[inline(never)]
fn dot_portable(query: &[i16], vector: &[i8]) -> i32 {
    iter::zip(query, vector).map(|(x, y)| i32::from(*x) * i32::from(*y)).fold(0, i32::wrapping_add)
}

/// Multiplies 16 pairs per instruction, which the compiler doesn't manage by itself.
#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx2")]
#[expect(unsafe_code, reason = "registers and integer arrays of the same size accept any bits")]
fn dot_avx2(query: &[i16], vector: &[i8]) -> i32 {
    use std::{arch::x86_64::*, mem::transmute};
    let (query, query_rest) = query.as_chunks();
    let (vector, rest) = vector.as_chunks();
    let mut sums = _mm256_setzero_si256();
    for (x, y) in iter::zip(query, vector) {
        let (x, y) = unsafe { (transmute::<[i16; 16], __m256i>(*x), transmute::<[i8; 16], __m128i>(*y)) };
        sums = _mm256_add_epi32(sums, _mm256_madd_epi16(x, _mm256_cvtepi8_epi16(y)));
    }
    let sums = unsafe { transmute::<__m256i, [i32; 8]>(sums) };
    let sum = sums.into_iter().fold(0, i32::wrapping_add);
    if rest.is_empty() { sum } else { sum + dot_portable(query_rest, rest) }
}
