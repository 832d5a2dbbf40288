//! Helpers for defining and registering metrics. Each file declares its metrics in a [`table`].
//!
//! [`register`] describes a metric and sets it to zero. Dashboards therefore never miss a metric
//! because nothing has happened yet. Labels have few values and never contain a key. Each layer
//! creates its handles once, when it starts, and not for each request.

use std::collections::BTreeMap;
use std::sync::Arc;

use ::metrics::Label;
pub use ::metrics::{Counter, Gauge, Histogram};
use parking_lot::Mutex;

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum MetricKind {
    Counter,
    Gauge,
    Histogram,
}

/// The definition of a metric. Its name includes the unit, such as `_seconds` or `_bytes`, unless
/// the metric is a plain count.
#[derive(Clone, Copy, Debug)]
pub struct Metric {
    pub name: &'static str,
    pub kind: MetricKind,
    pub help: &'static str,
    /// Each label's name and possible values, or [`RUNTIME_LABEL_VALUES`] if the values are not
    /// known in advance.
    pub labels: &'static [(&'static str, &'static [&'static str])],
}

/// Marks a label whose values are known only at runtime, such as the names of other nodes.
pub const RUNTIME_LABEL_VALUES: &[&str] = &[];
pub const DIRECTIONS: &[&str] = &["sent", "received"];

/// Histogram buckets, selected by the suffix of the metric's name.
pub const HISTOGRAM_BUCKETS: [(&str, &[f64]); 2] = [
    (
        "_seconds",
        &[
            0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0,
            2.5, 5.0, 10.0,
        ],
    ),
    ("_requests", &[1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0, 512.0, 1024.0]),
];

/// Defines a constant for each metric that a file records. A row is
/// `CONSTANT: Kind = "name", "help", label: VALUES;` with any number of labels.
///
/// The macro also collects the metrics in a `METRICS` constant, which must be added to the layer's
/// `METRIC_TABLES`. If it is not, or if a metric is never recorded, the compiler warns about dead
/// code.
#[macro_export]
macro_rules! metric_table {
    (@metric $kind:ident, $name:literal, $help:literal $(, $label:ident: $values:expr)*) => {
        $crate::metrics::Metric {
            name: $name,
            kind: $crate::metrics::MetricKind::$kind,
            help: $help,
            labels: &[$((stringify!($label), $values)),*],
        }
    };
    ($($scope:vis $metric:ident: $kind:ident = $name:literal, $help:literal
        $(, $label:ident: $values:expr)*;)*) => {
        $($scope const $metric: $crate::metrics::Metric =
            $crate::metrics::table!(@metric $kind, $name, $help $(, $label: $values)*);)*
        pub(crate) const METRICS: &[$crate::metrics::Metric] =
            &[$($crate::metrics::table!(@metric $kind, $name, $help $(, $label: $values)*)),*];
    };
}
pub use metric_table as table;

fn labels(pairs: &[(&'static str, &str)]) -> Vec<Label> {
    pairs.iter().map(|(name, value)| Label::new(*name, (*value).to_owned())).collect()
}

pub fn counter(metric: Metric, pairs: &[(&'static str, &str)]) -> Counter {
    ::metrics::counter!(metric.name, labels(pairs))
}

pub fn gauge(metric: Metric, pairs: &[(&'static str, &str)]) -> Gauge {
    ::metrics::gauge!(metric.name, labels(pairs))
}

pub fn histogram(metric: Metric, pairs: &[(&'static str, &str)]) -> Histogram {
    ::metrics::histogram!(metric.name, labels(pairs))
}

/// Describes a metric, and initializes every series with known label values to zero. Call it after
/// the recorder is installed and before any handle is created.
pub fn register(metric: Metric) {
    match metric.kind {
        MetricKind::Counter => ::metrics::describe_counter!(metric.name, metric.help),
        MetricKind::Gauge => ::metrics::describe_gauge!(metric.name, metric.help),
        MetricKind::Histogram => ::metrics::describe_histogram!(metric.name, metric.help),
    }

    for series in label_combinations(&metric) {
        match metric.kind {
            MetricKind::Counter => counter(metric, &series).absolute(0),
            MetricKind::Gauge => gauge(metric, &series).set(0.0),
            MetricKind::Histogram => drop(histogram(metric, &series)),
        }
    }
}

/// Returns every combination of the known label values.
fn label_combinations(metric: &Metric) -> Vec<Vec<(&'static str, &'static str)>> {
    let mut combinations = vec![Vec::new()];
    for (label, values) in metric.labels {
        let mut extended = Vec::new();
        for combination in &combinations {
            for value in *values {
                extended.push([combination.as_slice(), &[(*label, *value)]].concat());
            }
        }
        combinations = extended;
    }
    combinations
}

/// Maximum number of names that get their own series, because a series can never be removed.
const NAMES_MAX: usize = 64;
/// The label value that all names after the first `NAMES_MAX` share.
pub const OTHER_NAMES: &str = "(other)";

/// A bounded number of series whose label is a name that users choose.
pub struct SeriesByName<T> {
    /// Creates the series for a label value.
    create: fn(&str) -> T,
    by_label: Mutex<BTreeMap<String, Arc<T>>>,
    others: Arc<T>,
}

impl<T> SeriesByName<T> {
    pub fn new(create: fn(&str) -> T) -> Self {
        Self { create, by_label: Mutex::default(), others: Arc::new(create(OTHER_NAMES)) }
    }

    /// Returns the series for a name. The name must be trusted, or anyone could use up the series.
    pub fn get(&self, name: &str) -> Arc<T> {
        let mut by_label = self.by_label.lock();
        if let Some(series) = by_label.get(name) {
            return Arc::clone(series);
        }

        // Replace backslashes and control characters. Otherwise, the metrics exporter could escape
        // two different names to the same label and print that series twice.
        let label = name.replace(|c: char| c == '\\' || c.is_control(), "_");
        if label == OTHER_NAMES || (by_label.len() >= NAMES_MAX && !by_label.contains_key(&label)) {
            return Arc::clone(&self.others);
        }
        Arc::clone(by_label.entry(label).or_insert_with_key(|label| Arc::new((self.create)(label))))
    }

    pub fn all(&self) -> Vec<Arc<T>> {
        self.by_label.lock().values().chain([&self.others]).cloned().collect()
    }
}

/// The labels whose values are names of nodes.
const NODE_LABELS: [&str; 2] = ["peer", "target"];

/// Removes the zero-valued series of former members from the rendered metrics. The recorder cannot
/// delete a series, so an alert about a departed member would otherwise fire forever.
pub fn remove_departed_nodes(text: &str, is_member: impl Fn(&str) -> bool) -> String {
    let is_departed = |line: &&str| {
        let Some((series, value)) = line.trim_end().rsplit_once(' ') else { return false };
        let mut nodes = series.split(['{', ',']).filter_map(|label| {
            let (name, value) = label.split_once('=')?;
            NODE_LABELS.contains(&name).then(|| value.trim_matches(['"', '}']))
        });
        value.parse::<f64>() == Ok(0.0)
            && !line.starts_with('#')
            && nodes.any(|node| !is_member(node))
    };

    text.split_inclusive('\n').filter(|line| !is_departed(line)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_beyond_the_limit_share_their_series() {
        let series = SeriesByName::new(str::to_owned);
        assert_eq!(*series.get("a\nb"), "a_b");

        let is_named = |n: &usize| *series.get(&format!("job-{n}")) != OTHER_NAMES;
        assert_eq!((0..1000).filter(is_named).count(), NAMES_MAX - 1);
        assert!(is_named(&0));
        assert_eq!(*series.get("a\\b"), "a_b");
        assert_eq!(series.all().len(), NAMES_MAX + 1);
    }

    #[test]
    fn series_for_departed_members_are_removed() {
        let text = "# TYPE a3_mesh_peer_connected gauge
a3_mesh_peer_connected{peer=\"n2\"} 0
a3_mesh_peer_connected{peer=\"n3\"} 0
a3_mesh_peer_connected{peer=\"n4\"} 1
a3_hints_bytes{zone=\"n3\",target=\"n3\"} 0.0
a3_mesh_errors_total{reason=\"lost\"} 0
a3_store_keys 0
";
        let kept: Vec<&str> = text.lines().filter(|line| !line.contains("\"n3\"")).collect();
        let is_member = |name: &str| ["n1", "n2"].contains(&name);
        assert_eq!(remove_departed_nodes(text, is_member).lines().collect::<Vec<_>>(), kept);
    }
}
