//! Exports this node's warnings, on which the alert rules are based.

use std::sync::Arc;

use a3_node::Node;
use a3_ports::metrics::{self, Gauge, OTHER_NAMES, SeriesByName};
use a3_types::WarningCause;

metrics::table! {
    NODE_WARNING: Gauge = "a3_node_warning",
        "Whether this node warns about a problem that weakens a promise (1) or not (0), by cause.",
        cause: &WarningCause::names(WarningCause::OF_NODES);
    TOKEN_WARNING: Gauge = "a3_token_warning",
        "Whether an access token that is in use expires soon or keeps being refused (1) or not \
         (0), by token name and cause. The first 64 names with a warning get their own series.",
        token: &[OTHER_NAMES], cause: &WarningCause::names(WarningCause::OF_TOKENS);
    BACKUP_AGE: Gauge = "a3_cluster_backup_age_seconds",
        "Time since the last complete `a3 backup --cluster`, in seconds; 0 if there has been none.";
}

/// The gauge of each cause.
type Gauges = Vec<(WarningCause, Gauge)>;

pub(super) struct WarningGauges {
    of_node: Gauges,
    of_tokens: SeriesByName<Gauges>,
    backup_age: Gauge,
}

impl WarningGauges {
    pub(super) fn new() -> Self {
        let node_gauge = |cause: WarningCause| {
            (cause, metrics::gauge(NODE_WARNING, &[("cause", cause.as_str())]))
        };
        Self {
            of_node: WarningCause::OF_NODES.map(node_gauge).into(),
            of_tokens: SeriesByName::new(token_gauges),
            backup_age: metrics::gauge(BACKUP_AGE, &[]),
        }
    }

    pub(super) fn sample(&self, node: &Node) {
        self.backup_age.set(node.last_backup_age().unwrap_or_default().as_secs_f64());

        let me = node.identity().node;
        let mut of_node = Vec::new();
        let mut of_tokens = Vec::new();
        for (warning, _) in node.warnings().into_iter().filter(|(_, nodes)| nodes.contains(&me)) {
            match &warning.token {
                Some(name) => of_tokens.push((self.of_tokens.get(name), warning.cause)),
                None => of_node.push(warning.cause),
            }
        }

        set(&self.of_node, &of_node);
        // Several names may share their gauges, so compare those instead of the names.
        for gauges in self.of_tokens.all() {
            let raised = of_tokens.iter().filter(|(of_name, _)| Arc::ptr_eq(of_name, &gauges));
            set(&gauges, &raised.map(|(_, cause)| *cause).collect::<Vec<_>>());
        }
    }
}

fn token_gauges(name: &str) -> Gauges {
    let gauge = |cause: WarningCause| {
        (cause, metrics::gauge(TOKEN_WARNING, &[("token", name), ("cause", cause.as_str())]))
    };
    WarningCause::OF_TOKENS.map(gauge).into()
}

fn set(gauges: &Gauges, raised: &[WarningCause]) {
    for (cause, gauge) in gauges {
        gauge.set(u8::from(raised.contains(cause)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_cause_is_explained_in_its_runbook() {
        for cause in WarningCause::OF_NODES.into_iter().chain(WarningCause::OF_TOKENS) {
            let path = format!("{}/{}", env!("CARGO_MANIFEST_DIR"), cause.runbook());
            let runbook = std::fs::read_to_string(&path).unwrap();
            assert!(runbook.contains(&format!("`{}`", cause.as_str())), "{cause:?} in {path}");
        }
    }
}
