//! The options of a `VECTOR` field.

use std::collections::BTreeMap;

use bytes::Bytes;
use pontoon_resp::{Reply, format_double, parse_integer};

use super::{by_name, name_of, status};
use crate::{
    Arguments, Error, Result,
    arguments::bad_argument,
    vector::{Component, Metric},
};

const DIMENSIONS_MAX: u64 = 32_768;
const COMPRESSIONS: [&str; 7] =
    ["NO_COMPRESSION", "LVQ8", "LVQ4", "LVQ4x4", "LVQ4x8", "LeanVec4x8", "LeanVec8x8"];

/// The shape of a field's vectors. Search is always exact, so the algorithm and its tuning options
/// are only validated and reported.
#[derive(Debug, Clone, PartialEq)]
pub struct VectorField {
    pub(crate) component: Component,
    /// Number of components, from 1 to 32,768.
    pub dimensions: usize,
    pub(crate) metric: Metric,
    algorithm: Algorithm,
    tuning: BTreeMap<String, String>,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Algorithm {
    Flat,
    Hnsw,
    Vamana,
}

impl Algorithm {
    const NAMES: [(&str, Algorithm); 3] =
        [("FLAT", Algorithm::Flat), ("HNSW", Algorithm::Hnsw), ("SVS-VAMANA", Algorithm::Vamana)];

    /// Reads the value of a tuning option, and returns its canonical form.
    fn parse_tuning(self, option: &str, label: &str, arguments: &mut Arguments) -> Result<String> {
        use Algorithm::{Flat, Hnsw, Vamana};
        match (self, option) {
            (Flat, "INITIAL_CAP" | "BLOCK_SIZE")
            | (Hnsw, "INITIAL_CAP" | "M" | "EF_CONSTRUCTION" | "EF_RUNTIME")
            | (Vamana, "GRAPH_MAX_DEGREE" | "CONSTRUCTION_WINDOW_SIZE" | "SEARCH_WINDOW_SIZE")
            | (Vamana, "TRAINING_THRESHOLD" | "REDUCE") => Ok(arguments.unsigned(label)?.to_string()),
            (Hnsw | Vamana, "EPSILON") => Ok(format_double(arguments.number(label)?)),
            (Vamana, "COMPRESSION") => {
                Ok(choose(&COMPRESSIONS.map(|name| (name, name)), label, arguments)?.into())
            }
            _ => Err(bad_argument(&format!("algorithm {}", name_of(&Algorithm::NAMES, self)), option)),
        }
    }

    /// Returns the options that `FT.INFO` shows, with their defaults.
    fn reported_options(self) -> &'static [(&'static str, &'static str)] {
        match self {
            Algorithm::Flat => &[],
            Algorithm::Hnsw => &[("M", "16"), ("ef_construction", "200")],
            Algorithm::Vamana => &[
                ("graph_max_degree", "32"),
                ("construction_window_size", "200"),
                ("compression", "NO_COMPRESSION"),
            ],
        }
    }
}

impl VectorField {
    /// Returns the size of one vector.
    pub fn bytes(&self) -> usize {
        self.dimensions * self.component.bytes()
    }

    pub(super) fn parse(arguments: &mut Arguments) -> Result<VectorField> {
        let algorithm = choose(&Algorithm::NAMES, "vector similarity algorithm", arguments)?;
        let name = name_of(&Algorithm::NAMES, algorithm);
        let options = &mut Arguments::new(arguments.list("vector similarity number of parameters")?);
        let mut component = None;
        let mut dimensions = None;
        let mut metric = None;
        let mut tuning = BTreeMap::new();
        while let Some(option) = options.keyword() {
            let label = format!("vector similarity {name} index {}", option.to_ascii_lowercase());
            match option.as_str() {
                "TYPE" => component = Some(choose(&Component::NAMES, &label, options)?),
                "DISTANCE_METRIC" => metric = Some(choose(&Metric::NAMES, &label, options)?),
                "DIM" => match options.unsigned(&label)? {
                    count @ 1..=DIMENSIONS_MAX => dimensions = Some(count as usize),
                    0 => return Err(bad_argument(&label, &format!("Expected 1 to {DIMENSIONS_MAX}"))),
                    _ => {
                        return Err(Error::OverLimit(format!(
                            "ERR a vector can have 1 to {DIMENSIONS_MAX} dimensions"
                        )));
                    }
                },
                _ => {
                    let value = algorithm.parse_tuning(&option, &label, options)?;
                    tuning.insert(option, value);
                }
            }
        }
        let missing = |option| {
            let problem = format!("cannot create {name} index without specifying {option} argument");
            Error::Invalid(format!("Missing mandatory parameter: {problem}"))
        };
        let component = component.ok_or_else(|| missing("TYPE"))?;
        let dimensions = dimensions.ok_or_else(|| missing("DIM"))?;
        let metric = metric.ok_or_else(|| missing("DISTANCE_METRIC"))?;
        Ok(VectorField { component, dimensions, metric, algorithm, tuning })
    }

    pub(super) fn push_arguments(&self, out: &mut Vec<Bytes>) {
        let count = 6 + 2 * self.tuning.len();
        out.extend([name_of(&Algorithm::NAMES, self.algorithm).into(), count.to_string().into()]);
        out.extend(["TYPE".into(), name_of(&Component::NAMES, self.component).into()]);
        out.extend(["DIM".into(), self.dimensions.to_string().into()]);
        out.extend(["DISTANCE_METRIC".into(), name_of(&Metric::NAMES, self.metric).into()]);
        out.extend(self.tuning.clone().into_iter().flat_map(|(option, value)| [option.into(), value.into()]));
    }

    pub(super) fn info(&self) -> Vec<(Reply, Reply)> {
        let mut info = vec![
            (status("algorithm"), status(name_of(&Algorithm::NAMES, self.algorithm))),
            (status("data_type"), status(name_of(&Component::NAMES, self.component))),
            (status("dim"), Reply::length(self.dimensions as u64)),
            (status("distance_metric"), status(name_of(&Metric::NAMES, self.metric))),
        ];
        for &(option, default) in self.algorithm.reported_options() {
            let value = self.tuning.get(&option.to_ascii_uppercase()).map_or(default, String::as_str);
            let integer = parse_integer(value.as_bytes()).map(Reply::Integer);
            info.push((status(option), integer.unwrap_or_else(|| Reply::Status(value.to_owned().into()))));
        }
        info
    }
}

fn choose<T: Copy>(names: &[(&str, T)], label: &str, arguments: &mut Arguments) -> Result<T> {
    by_name(names, arguments.value(label)?).ok_or_else(|| bad_argument(label, "Unknown argument"))
}
