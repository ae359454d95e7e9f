//! Sketches save most reads of vectors, and never change a result.

use half::{bf16, f16};
use pontoon_random::{Rng, for_seeds, short_or_long};
use pontoon_search::search;

use crate::memory::MemoryIndex;

const TYPES: [&str; 6] = ["FLOAT32", "FLOAT64", "FLOAT16", "BFLOAT16", "INT8", "UINT8"];
const METRICS: [&str; 3] = ["L2", "IP", "COSINE"];

fn new_index(component: &str, dimensions: usize, metric: &str) -> MemoryIndex {
    MemoryIndex::new(&format!("v VECTOR FLAT 6 TYPE {component} DIM {dimensions} DISTANCE_METRIC {metric}"))
}

/// Encodes a vector as a word, with characters that can't be mistaken for separators.
#[expect(clippy::disallowed_methods, reason = "any nearby number will do")]
fn encode(component: &str, numbers: &[f64]) -> String {
    let bytes = numbers.iter().flat_map(|&number| match component {
        "FLOAT32" => (number as f32).to_le_bytes().to_vec(),
        "FLOAT64" => number.to_le_bytes().to_vec(),
        "FLOAT16" => f16::from_f64(number).to_le_bytes().to_vec(),
        "BFLOAT16" => bf16::from_f64(number).to_le_bytes().to_vec(),
        _ => vec![(128.0 * number) as i8 as u8],
    });
    bytes.map(|byte| char::from_u32(256 + u32::from(byte)).unwrap()).collect()
}

fn noise(rng: &mut Rng, dimensions: usize) -> Vec<f64> {
    (0..dimensions).map(|_| rng.below(1 << 30) as f64 / f64::from(1 << 29) - 1.0).collect()
}

#[test]
fn sketches_never_change_neighbors_or_their_order() {
    for_seeds(0..short_or_long(54, 3000), |seed| {
        let rng = &mut Rng::new(seed);
        let (component, metric) = (TYPES[seed as usize % 6], METRICS[seed as usize / 6 % 3]);
        let dimensions = if seed % 17 == 0 { 530 } else { *rng.pick(&[1, 2, 3, 16, 37]) };
        let center = noise(rng, dimensions);
        let spread = *rng.pick(&[1e-7, 1e-2, 1.0, 1.0]);
        let scale = *rng.pick(&[1e-200, 1e-22, 1e-11, 1e-4, 1.0, 1.0, 1.0, 1.0, 1e11, 1e19]);
        let vector = |rng: &mut Rng| {
            let mut numbers = noise(rng, dimensions);
            for (number, center) in numbers.iter_mut().zip(&center) {
                *number = scale * (center + spread * *number);
            }
            match rng.below(16) {
                0 | 1 => numbers.fill(*rng.pick(&[0.0, -0.0, scale, -scale])),
                2 => numbers[0] = *rng.pick(&[f64::NAN, f64::INFINITY, -1e30, 100.0]),
                _ => {}
            }
            encode(component, &numbers)
        };
        let mut index = new_index(component, dimensions, metric);
        for id in 0..60 {
            index.insert(id, &format!("v {}", vector(rng)));
        }
        index.change(7, None);
        for count in [0, 1, 3, 10, 57] {
            let options = format!("LIMIT 0 60 PARAMS 2 v {} DIALECT 2", vector(rng));
            let reply =
                index.run_every_plan(search, &format!("`*=>[KNN {count} @v $v AS d]` RETURN 1 d {options}"));
            let farthest = reply.trim_end_matches('}').rsplit(' ').next().unwrap();
            if let Ok(radius @ 0.0..1e100) = farthest.parse::<f64>() {
                index.run_every_plan(search, &format!("`@v:[VECTOR_RANGE {radius} $v]` NOCONTENT {options}"));
            }
        }
    });
}

#[test]
#[expect(clippy::disallowed_methods, reason = "any scale will do")]
fn a_cosine_does_not_depend_on_the_lengths() {
    for (component, extreme) in [("FLOAT32", 120), ("BFLOAT16", 120), ("FLOAT64", 1000)] {
        let scales = (-8..=8).map(|eighths| 2_f64.powi(extreme * eighths / 8));
        let mut index = new_index(component, 2, "COSINE");
        for (id, scale) in (0..).zip(scales.clone()) {
            index.insert(id, &format!("v {}", encode(component, &[3.0 * scale, 4.0 * scale])));
        }
        for query in scales.map(|scale| encode(component, &[scale, 0.0])) {
            for (radius, total) in [(0.3999, "0:"), (0.4001, "17:")] {
                let request =
                    format!("`@v:[VECTOR_RANGE {radius} $v]` LIMIT 0 0 PARAMS 2 v {query} DIALECT 2");
                assert_eq!(index.run_every_plan(search, &request), total, "{component}");
            }
        }
    }
}

#[test]
fn a_search_reads_few_vectors() {
    let rng = &mut Rng::new(1);
    for metric in METRICS {
        let mut index = new_index("FLOAT32", 48, metric);
        for id in 0..1000 {
            index.insert(id, &format!("v {}", encode("FLOAT32", &noise(rng, 48))));
        }
        // By L2, these placeholders are nearer than most vectors.
        for id in 1000..1200 {
            index.insert(id, &format!("v {}", encode("FLOAT32", &[0.0; 48])));
        }
        for query in [noise(rng, 48), vec![0.0; 48]].map(|numbers| encode("FLOAT32", &numbers)) {
            index.run_every_plan(
                search,
                &format!("`*=>[KNN 10 @v $v]` NOCONTENT PARAMS 2 v {query} DIALECT 2"),
            );
            assert!(index.usage.vectors <= 20, "{metric}: {:?}", index.usage);
        }
    }
}

#[test]
fn ties_take_bounded_memory() {
    let mut index = new_index("UINT8", 1, "L2");
    for id in 0..10_000 {
        index.insert(id, if id == 9_000 { "v 1" } else { "v 2" });
    }
    assert_eq!(index.search("`*=>[KNN 2 @v $v]` NOCONTENT PARAMS 2 v 0 DIALECT 2"), "2: 9000 0");
    assert!(index.usage.peak_bytes < 500_000, "{:?}", index.usage);
}

#[test]
fn the_greatest_dot_products_do_not_overflow() {
    for dimensions in [516, 517, 1536, 32_768] {
        let mut index = new_index("INT8", dimensions, "IP");
        let vector = |number| encode("INT8", &vec![number; dimensions]);
        for (id, number) in (0..).zip([-1.0, 0.0, 1.0]) {
            index.insert(id, &format!("v {}", vector(number)));
        }
        let query = format!("`*=>[KNN 1 @v $v]` NOCONTENT PARAMS 2 v {} DIALECT 2", vector(1.0));
        assert_eq!(index.search(&query), "1: 2", "{dimensions}");
    }
}
