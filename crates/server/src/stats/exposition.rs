//! Prometheus's text format for metrics.

use std::fmt::{Display, Write};

use super::Times;

/// Upper bounds of the histograms' buckets, from 2^6 µs (64 µs) to 2^21 µs (2 s). Each number is an
/// exponent of 2.
const BOUNDS: std::ops::RangeInclusive<usize> = 6..=21;

/// The text of a response, in which each metric has a description, a type and its values.
#[derive(Debug, Default)]
pub(crate) struct Exposition {
    text: String,
    /// A label for all values, such as `shard="0"`, or nothing.
    common: String,
}

impl Exposition {
    /// Creates a text in which all values have this label.
    pub(crate) fn with_label(common: String) -> Exposition {
        Exposition { text: String::new(), common }
    }

    pub(crate) fn into_text(self) -> String {
        self.text
    }

    /// Adds a number that only grows.
    pub(crate) fn counter(&mut self, name: &str, help: &str, value: impl Display) {
        self.counters(name, help, [(String::new(), value)]);
    }

    /// Adds a number that may also shrink.
    pub(crate) fn gauge(&mut self, name: &str, help: &str, value: impl Display) {
        self.gauges(name, help, [(String::new(), value)]);
    }

    /// Adds a counter for each of these labels, such as `command="get"`.
    pub(crate) fn counters<V: Display>(
        &mut self,
        name: &str,
        help: &str,
        values: impl IntoIterator<Item = (String, V)>,
    ) {
        self.family(name, help, "counter", values);
    }

    pub(crate) fn gauges<V: Display>(
        &mut self,
        name: &str,
        help: &str,
        values: impl IntoIterator<Item = (String, V)>,
    ) {
        self.family(name, help, "gauge", values);
    }

    pub(crate) fn histograms<'a>(
        &mut self,
        name: &str,
        help: &str,
        histograms: impl IntoIterator<Item = (&'a str, &'a Times)>,
    ) {
        self.describe(name, help, "histogram");
        for (labels, times) in histograms {
            let more = if labels.is_empty() { String::new() } else { format!("{labels},") };
            for doublings in BOUNDS {
                let bound = (1_u64 << doublings) as f64 / 1e6;
                let count = times.count_below(doublings);
                self.sample(&format!("{name}_bucket"), &format!("{more}le=\"{bound}\""), count);
            }
            self.sample(&format!("{name}_bucket"), &format!("{more}le=\"+Inf\""), times.count());
            self.sample(&format!("{name}_sum"), labels, times.sum_us as f64 / 1e6);
            self.sample(&format!("{name}_count"), labels, times.count());
        }
    }

    fn family<V: Display>(
        &mut self,
        name: &str,
        help: &str,
        kind: &str,
        values: impl IntoIterator<Item = (String, V)>,
    ) {
        self.describe(name, help, kind);
        values.into_iter().for_each(|(labels, value)| self.sample(name, &labels, value));
    }

    fn describe(&mut self, name: &str, help: &str, kind: &str) {
        self.line(format_args!("# HELP {name} {help}\n# TYPE {name} {kind}"));
    }

    fn sample(&mut self, name: &str, labels: &str, value: impl Display) {
        let separator = if labels.is_empty() || self.common.is_empty() { "" } else { "," };
        match &*format!("{}{separator}{labels}", self.common) {
            "" => self.line(format_args!("{name} {value}")),
            labels => self.line(format_args!("{name}{{{labels}}} {value}")),
        }
    }

    fn line(&mut self, line: impl Display) {
        writeln!(self.text, "{line}").expect("a string takes everything");
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::stats::Histogram;

    #[test]
    fn a_metric_has_a_description_a_type_and_values() {
        let mut exposition = Exposition::default();
        exposition.gauge("clients", "Connected clients.", 3);
        exposition.counters("requests_total", "Requests.", [("command=\"get\"".to_string(), 7)]);
        let expected = "\
# HELP clients Connected clients.
# TYPE clients gauge
clients 3
# HELP requests_total Requests.
# TYPE requests_total counter
requests_total{command=\"get\"} 7
";
        assert_eq!(exposition.into_text(), expected);
    }

    #[test]
    fn the_buckets_of_a_histogram_are_cumulative() {
        let histogram = Histogram::default();
        [50, 100, 5_000_000].map(Duration::from_micros).iter().for_each(|time| histogram.record(*time));
        let mut exposition = Exposition::default();
        exposition.histograms("seconds", "Times.", [("kind=\"read\"", &histogram.get())]);
        let text = exposition.into_text();
        for line in [
            "seconds_bucket{kind=\"read\",le=\"0.000064\"} 1",
            "seconds_bucket{kind=\"read\",le=\"0.000128\"} 2",
            "seconds_bucket{kind=\"read\",le=\"2.097152\"} 2",
            "seconds_bucket{kind=\"read\",le=\"+Inf\"} 3",
            "seconds_sum{kind=\"read\"} 5.00015",
            "seconds_count{kind=\"read\"} 3",
        ] {
            assert!(text.lines().any(|has| has == line), "{line} is missing in {text}");
        }
    }
}
