//! Finds the setting that a misspelled name probably means.

use super::table::TABLE;

/// Returns the setting whose name is nearest to `name`, in any letter case. A short name may differ
/// by one typo, a long one by three. An exact name returns itself.
pub(super) fn nearest(name: &str) -> Option<&'static str> {
    let name = name.to_ascii_uppercase().replace('-', "_");
    let (distance, best) =
        TABLE.iter().map(|s| (strsim::osa_distance(&name, s.name), s.name)).min()?;
    (distance <= (best.len() / 4).clamp(1, 3)).then_some(best)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nearest_finds_only_misspelt_settings() {
        assert_eq!(nearest("REPLICATON_FACTOR"), Some("REPLICATION_FACTOR"));
        assert_eq!(nearest("http-prot"), Some("HTTP_PORT"));
        assert_eq!(nearest("seed"), Some("SEEDS"));
        for other in ["PATH", "HOME", "PORT", "HTTP_PROXY", "LANG", "TERM", "SHELL", "DEBUG"] {
            assert_eq!(nearest(other), None, "{other}");
        }
    }
}
