//! Collects the samples of one Prometheus metric during a scrape, and encodes them.

use std::collections::BTreeMap;
use std::fmt;

use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;

/// Encodes a gauge without labels.
pub(super) fn encode_single_value(
    out: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    value: u64,
) -> fmt::Result {
    let mut metric = Metric::gauge(name, help, []);
    metric.push([], value);
    metric.encode(out)
}

/// A metric with `N` labels, whose values are borrowed from the status view.
pub(super) struct Metric<'a, const N: usize> {
    kind: MetricType,
    name: &'a str,
    help: &'a str,
    label_names: [&'a str; N],
    /// The label values and the number of each sample.
    samples: Vec<([&'a str; N], u64)>,
}

impl<'a, const N: usize> Metric<'a, N> {
    pub(super) fn gauge(name: &'a str, help: &'a str, label_names: [&'a str; N]) -> Self {
        Self {
            kind: MetricType::Gauge,
            name,
            help,
            label_names,
            samples: Vec::new(),
        }
    }

    pub(super) fn counter(name: &'a str, help: &'a str, label_names: [&'a str; N]) -> Self {
        Self {
            kind: MetricType::Counter,
            ..Self::gauge(name, help, label_names)
        }
    }

    pub(super) fn push(&mut self, labels: [&'a str; N], value: u64) {
        self.samples.push((labels, value));
    }

    /// Merges samples with equal labels by adding their values.
    pub(super) fn sum_by_labels(mut self) -> Self {
        let mut sums = BTreeMap::<_, u64>::new();
        for (labels, value) in self.samples {
            *sums.entry(labels).or_default() += value;
        }
        self.samples = sums.into_iter().collect();
        self
    }

    /// Of samples with equal labels only the last is kept, because Prometheus rejects a whole
    /// scrape with a duplicate.
    pub(super) fn encode(self, out: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let mut metric = out.encode_descriptor(self.name, self.help, None, self.kind)?;
        let names = self.label_names;
        for (labels, value) in BTreeMap::from_iter(self.samples) {
            let pairs: [_; N] = std::array::from_fn(|i| (names[i], labels[i]));
            let mut sample = metric.encode_family(&pairs)?;
            match self.kind {
                MetricType::Counter => sample.encode_counter::<NoLabelSet, _, u64>(&value, None)?,
                _ => sample.encode_gauge(&value)?,
            }
        }
        Ok(())
    }
}
