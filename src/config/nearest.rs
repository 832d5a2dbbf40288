//! Suggests a correction for a misspelled setting name.

use super::table::TABLE;

/// Returns the setting name closest to `name`, ignoring case. It tolerates one typo in a short name
/// and up to three in a long one.
pub(super) fn closest_setting(name: &str) -> Option<&'static str> {
    let name = name.to_ascii_uppercase().replace('-', "_");
    let (distance, best) =
        TABLE.iter().map(|s| (strsim::osa_distance(&name, s.name), s.name)).min()?;
    (distance <= (best.len() / 4).clamp(1, 3)).then_some(best)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nearest_finds_only_misspelled_settings() {
        assert_eq!(closest_setting("REPLICATON_FACTOR"), Some("REPLICATION_FACTOR"));
        assert_eq!(closest_setting("http-prot"), Some("HTTP_PORT"));
        assert_eq!(closest_setting("seed"), Some("SEEDS"));
        for other in ["PATH", "HOME", "PORT", "HTTP_PROXY", "LANG", "TERM", "SHELL", "DEBUG"] {
            assert_eq!(closest_setting(other), None, "{other}");
        }
    }
}
