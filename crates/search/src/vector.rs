//! Vector types and distances.
//!
//! Scripts can store distances, so every CPU must compute the same bits. Each sum is therefore
//! split over a fixed number of lanes, which the compiler can vectorize without reordering
//! anything.

use std::ops::{Add, Mul, RangeInclusive, Sub};

use half::{bf16, f16};

const LANES: usize = 16;
/// The squared lengths at which sums in `f32` don't overflow, and underflow is negligible.
const REGULAR_SQUARES: RangeInclusive<f64> = 1e-26..=1e26;

/// The type and the number of a vector's components.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VectorFormat {
    pub(crate) component: Component,
    /// Number of components.
    pub dimensions: usize,
}

impl VectorFormat {
    /// Returns the format of `TYPE UINT8`.
    pub fn of_bytes(dimensions: usize) -> VectorFormat {
        VectorFormat { component: Component::Uint8, dimensions }
    }

    /// Returns the size of a stored vector.
    pub fn bytes(self) -> usize {
        self.component.bytes() * self.dimensions
    }
}

/// The type of a vector's components, which are stored in little-endian order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Component {
    Float32,
    Float64,
    Float16,
    BFloat16,
    Int8,
    Uint8,
}

impl Component {
    pub(crate) const NAMES: [(&str, Component); 6] = [
        ("FLOAT32", Component::Float32),
        ("FLOAT64", Component::Float64),
        ("FLOAT16", Component::Float16),
        ("BFLOAT16", Component::BFloat16),
        ("INT8", Component::Int8),
        ("UINT8", Component::Uint8),
    ];

    pub(crate) fn bytes(self) -> usize {
        match self {
            Component::Float64 => 8,
            Component::Float32 => 4,
            Component::Float16 | Component::BFloat16 => 2,
            Component::Int8 | Component::Uint8 => 1,
        }
    }

    pub(crate) fn decode(self, vector: &[u8]) -> Vec<f64> {
        fn each<T: Into<f64>, const N: usize>(vector: &[u8], decode: impl Fn([u8; N]) -> T) -> Vec<f64> {
            vector.as_chunks().0.iter().map(|bytes| decode(*bytes).into()).collect()
        }
        match self {
            Component::Float32 => each(vector, f32::from_le_bytes),
            Component::Float64 => each(vector, f64::from_le_bytes),
            Component::Float16 => each(vector, f16::from_le_bytes),
            Component::BFloat16 => each(vector, bf16::from_le_bytes),
            Component::Int8 => each(vector, i8::from_le_bytes),
            Component::Uint8 => each(vector, u8::from_le_bytes),
        }
    }

    /// Appends a number of a JSON array. Returns `None` if an integer type can't represent it.
    pub(crate) fn encode(self, number: f64, out: &mut Vec<u8>) -> Option<()> {
        match self {
            Component::Float32 => out.extend((number as f32).to_le_bytes()),
            Component::Float64 => out.extend(number.to_le_bytes()),
            // The `const` conversions never use instructions that only some CPUs have.
            Component::Float16 => out.extend(f16::from_f64_const(number).to_le_bytes()),
            Component::BFloat16 => out.extend(bf16::from_f64_const(number).to_le_bytes()),
            Component::Int8 if f64::from(number as i8) == number => out.push((number as i8).cast_unsigned()),
            Component::Uint8 if f64::from(number as u8) == number => out.push(number as u8),
            Component::Int8 | Component::Uint8 => return None,
        }
        Some(())
    }
}

/// The definition of the distance between two vectors.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Metric {
    /// The square of the Euclidean distance.
    L2,
    /// One minus the dot product.
    InnerProduct,
    /// One minus the cosine of the angle.
    Cosine,
}

impl Metric {
    pub(crate) const NAMES: [(&str, Metric); 3] =
        [("L2", Metric::L2), ("IP", Metric::InnerProduct), ("COSINE", Metric::Cosine)];
}

/// Computes the distance from a query's vector to a stored vector of the same length.
pub(crate) type Measure = Box<dyn Fn(&[u8]) -> f64>;

/// Prepares the distance function of a query. An undefined distance is NaN.
pub(crate) fn measure(component: Component, metric: Metric, query: &[u8]) -> Measure {
    match component {
        Component::Float32 => prepare(metric, query, f32::from_le_bytes),
        Component::Float64 => prepare(metric, query, f64::from_le_bytes),
        Component::Float16 => prepare(metric, query, |bytes| f16::from_le_bytes(bytes).to_f32_const()),
        Component::BFloat16 => prepare(metric, query, |bytes| bf16::from_le_bytes(bytes).to_f32_const()),
        Component::Int8 => prepare(metric, query, |bytes| f32::from(i8::from_le_bytes(bytes))),
        Component::Uint8 => prepare(metric, query, |bytes| f32::from(u8::from_le_bytes(bytes))),
    }
}

trait Float: Copy + Default + Into<f64> + Add<Output = Self> + Sub<Output = Self> + Mul<Output = Self> {
    /// Rounds to this type's precision, so that clients can recover a distance from its 12 digits.
    fn narrow(number: f64) -> f64;
}

impl Float for f32 {
    fn narrow(number: f64) -> f64 {
        f64::from(number as f32)
    }
}

impl Float for f64 {
    fn narrow(number: f64) -> f64 {
        number
    }
}

fn prepare<F: Float + 'static, const N: usize>(
    metric: Metric,
    encoded: &[u8],
    decode: impl Fn([u8; N]) -> F + Copy + 'static,
) -> Measure {
    let query: Vec<F> = encoded.as_chunks().0.iter().copied().map(decode).collect();
    let query_square = sum(&query, encoded, decode, |x, y| x * y);
    Box::new(move |vector| match metric {
        Metric::L2 => sum(&query, vector, decode, |x, y| (x - y) * (x - y)),
        Metric::InnerProduct => F::narrow(1.0 - sum(&query, vector, decode, |x, y| x * y)),
        Metric::Cosine => {
            let product = sum(&query, vector, decode, |x, y| x * y);
            let square = sum(&query, vector, decode, |_, y| y * y);
            let cosine = if REGULAR_SQUARES.contains(&query_square) && REGULAR_SQUARES.contains(&square) {
                product / libm::sqrt(query_square * square)
            } else {
                let pairs = query.iter().zip(vector.as_chunks().0);
                scaled_cosine(pairs.map(|(x, y)| ((*x).into(), decode(*y).into())))
            };
            F::narrow(1.0 - cosine).clamp(0.0, 2.0)
        }
    })
}

/// Computes the cosine of tiny or huge vectors, by dividing each by its largest component.
fn scaled_cosine(pairs: impl Iterator<Item = (f64, f64)> + Clone) -> f64 {
    let (x_max, y_max) = pairs.clone().fold((0.0, 0.0), |(a, b), (x, y)| (x.abs().max(a), y.abs().max(b)));
    let scaled = pairs.map(|(x, y)| (x / x_max, y / y_max));
    let [xy, xx, yy] = scaled.fold([0.0; 3], |[xy, xx, yy], (x, y)| [xy + x * y, xx + x * x, yy + y * y]);
    xy / libm::sqrt(xx * yy)
}

/// Adds up `term` over the pairs of components.
fn sum<F: Float, const N: usize>(
    query: &[F],
    vector: &[u8],
    decode: impl Fn([u8; N]) -> F,
    term: impl Fn(F, F) -> F,
) -> f64 {
    let (query_blocks, query_rest) = query.as_chunks::<LANES>();
    let (blocks, rest) = vector.as_chunks::<N>().0.as_chunks::<LANES>();
    let mut sums = [F::default(); LANES];
    for (query_block, block) in query_blocks.iter().zip(blocks) {
        for lane in 0..LANES {
            sums[lane] = sums[lane] + term(query_block[lane], decode(block[lane]));
        }
    }
    let rest = query_rest.iter().zip(rest).map(|(x, y)| term(*x, decode(*y)));
    sums.into_iter().chain(rest).fold(F::default(), F::add).into()
}
