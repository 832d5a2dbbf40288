//! Checks what the example prints.

use super::*;

const LEVELS: [Level; 4] = [Level::One, Level::Quorum, Level::All, Level::Linearizable];

#[test]
fn story_shows_a_hint_a_stale_read_and_its_repair() {
    let output = story(Cluster::new(NODES, COPIES), WRITE_LEVEL, READ_LEVEL).unwrap();

    assert_eq!(output, include_str!("output.txt").trim_end());
}

#[test]
fn no_read_is_stale_at_quorum() {
    let output = story(Cluster::new(NODES, COPIES), WRITE_LEVEL, Level::Quorum).unwrap();

    assert!(!output.contains("=> tea"), "{output}");
    assert_eq!(output.matches("=> coffee").count(), 2, "{output}");
}

/// On the server, the replica that misses an acknowledged write gets exactly one hint.
#[test]
fn any_constants_give_a_hint_and_a_stale_read_if_the_second_write_succeeds() {
    let sizes = (1..=6).flat_map(|nodes| (1..=5).map(move |copies| (nodes, copies)));

    for (nodes, copies) in sizes {
        for level in LEVELS {
            let output = story(Cluster::new(nodes, copies), level, Level::One).unwrap();
            let count = |text| output.matches(text).count();
            let is_stored = count("=> failed") == 0;

            assert_eq!(count("<- hint coffee"), usize::from(is_stored), "{output}");
            assert_eq!(count("hands off its hint"), usize::from(is_stored), "{output}");
            assert_eq!(count("a stale read") > 0, is_stored, "{output}");
        }
    }
}
