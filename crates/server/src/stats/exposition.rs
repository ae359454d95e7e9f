//! The metrics of one scrape. The server keeps its own counters, and `prometheus-client` encodes
//! copies of them.

use std::fmt::{self, Debug, Display};

use prometheus_client::{
    encoding::{
        EncodeCounterValue, EncodeGaugeValue, EncodeMetric, MetricEncoder, NoLabelSet, prometheus_text,
    },
    metrics::{MetricType, counter::ConstCounter, gauge::ConstGauge},
    registry::{Metric, Registry},
};

use super::Times;

/// Upper bounds of the histograms' buckets, from 2^6 µs (64 µs) to 2^21 µs (2 s). Each number is an
/// exponent of 2.
const BOUNDS: std::ops::RangeInclusive<usize> = 6..=21;

/// The names and values of a sample's labels.
type Labels = Vec<(&'static str, String)>;

/// Returns a set of one label.
pub(crate) fn label(name: &'static str, value: impl Display) -> Labels {
    vec![(name, value.to_string())]
}

/// Builds one scrape response. Pass each metric's full name, and help text that ends in a period.
#[derive(Debug)]
pub(crate) struct Exposition(Registry);

/// The samples of one metric. The library's `Family` would shuffle them, and would leave out the
/// description of a metric that has none on this server.
#[derive(Debug)]
struct Samples<M>(MetricType, Vec<(Labels, M)>);

impl Exposition {
    /// Begins a response in which all samples have these labels.
    pub(crate) fn new(common: Labels) -> Exposition {
        Exposition(Registry::with_labels(common.into_iter().map(|(name, value)| (name.into(), value.into()))))
    }

    /// Returns the response in Prometheus's text format.
    pub(crate) fn into_text(self) -> String {
        let mut text = String::new();
        prometheus_text::encode(&mut text, &self.0).expect("a string takes any text");
        text
    }

    pub(crate) fn counter<V>(&mut self, name: &str, help: &str, value: V)
    where
        V: EncodeCounterValue + Debug + Send + Sync + 'static,
    {
        self.counters(name, help, [(Vec::new(), value)]);
    }

    pub(crate) fn gauge<V>(&mut self, name: &str, help: &str, value: V)
    where
        V: EncodeGaugeValue + Debug + Send + Sync + 'static,
    {
        self.gauges(name, help, [(Vec::new(), value)]);
    }

    pub(crate) fn counters<V>(
        &mut self,
        name: &str,
        help: &str,
        values: impl IntoIterator<Item = (Labels, V)>,
    ) where
        V: EncodeCounterValue + Debug + Send + Sync + 'static,
    {
        let samples = values.into_iter().map(|(labels, value)| (labels, ConstCounter::new(value)));
        self.register(name, help, Samples(MetricType::Counter, samples.collect()));
    }

    pub(crate) fn gauges<V>(&mut self, name: &str, help: &str, values: impl IntoIterator<Item = (Labels, V)>)
    where
        V: EncodeGaugeValue + Debug + Send + Sync + 'static,
    {
        let samples = values.into_iter().map(|(labels, value)| (labels, ConstGauge::new(value)));
        self.register(name, help, Samples(MetricType::Gauge, samples.collect()));
    }

    pub(crate) fn histograms(&mut self, name: &str, help: &str, times: impl Into<Vec<(Labels, Times)>>) {
        self.register(name, help, Samples(MetricType::Histogram, times.into()));
    }

    fn register(&mut self, name: &str, help: &str, metric: impl Metric) {
        // The library adds both suffixes back. Callers spell out full names so that grep finds
        // them.
        self.0.register(name.trim_end_matches("_total"), help.trim_end_matches('.'), metric);
    }
}

impl<M: EncodeMetric> EncodeMetric for Samples<M> {
    fn encode(&self, mut encoder: MetricEncoder) -> fmt::Result {
        self.1.iter().try_for_each(|(labels, sample)| sample.encode(encoder.encode_family(labels)?))
    }

    fn metric_type(&self) -> MetricType {
        self.0
    }
}

impl EncodeMetric for Times {
    fn encode(&self, mut encoder: MetricEncoder) -> fmt::Result {
        let mut buckets = Vec::new();
        let mut counted = 0;
        for doublings in BOUNDS {
            let below = self.count_below(doublings);
            buckets.push(((1_u64 << doublings) as f64 / 1e6, below - counted));
            counted = below;
        }
        buckets.push((f64::INFINITY, self.count() - counted));
        encoder.encode_histogram::<NoLabelSet>(self.sum_us as f64 / 1e6, self.count(), &buckets, None)
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Histogram
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::stats::Histogram;

    #[test]
    fn a_metric_has_a_description_a_type_and_values() {
        let mut exposition = Exposition::new(Vec::new());
        exposition.gauge("clients", "Connected clients.", 3);
        exposition.counters("requests_total", "Requests.", [(label("command", "get"), 7_u64)]);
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
    fn histogram_buckets_are_cumulative() {
        let histogram = Histogram::default();
        [50, 100, 5_000_000].map(Duration::from_micros).iter().for_each(|time| histogram.record(*time));
        let mut exposition = Exposition::new(Vec::new());
        exposition.histograms("seconds", "Times.", [(label("kind", "read"), histogram.get())]);
        let text = exposition.into_text();
        for line in [
            "seconds_bucket{kind=\"read\",le=\"6.4e-05\"} 1",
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
