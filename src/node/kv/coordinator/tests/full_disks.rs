//! Reads whose repair is refused, while another node of the key's group is down.

use super::*;
use crate::kv::request::ReadResult;

/// Returns a key's group in which only one node has `content`, and the others are in these modes.
fn stale_group(copies: u8, content: Content, modes: [Mode; 2]) -> (World, Key) {
    let w = world(5, copies);
    let key = w.key(2);
    let placement = w.net.ring.placement(w.net.ring.token(&key).slot());
    let group: Vec<_> =
        placement.home_replicas().into_iter().chain(placement.group_fallback).collect();

    let version = Version::plain(Hlc::from_ms(NOW_MS - 1_000), WriterId(1));
    w.store_record(group[0].0, &key, Record::new(&key, version, version.hlc, content));
    for (node, mode) in group[1..].iter().zip(modes) {
        w.net.set(node.0, mode);
    }
    (w, key)
}

async fn read(w: &World, key: Key, level: Level) -> Result<ReadResult, Failure> {
    let deadline = (Instant::now() + Duration::from_secs(1)).into();
    w.coordinator.get(Get { key, level, deadline, purpose: ReadPurpose::Value }).await
}

#[tokio::test(start_paused = true)]
async fn quorum_read_is_not_strict_if_its_repair_lacks_only_disk_space() {
    for copies in [2, 3] {
        for third in [Mode::Down, Mode::Silent] {
            let modes = [Mode::Refusing(Refusal::DiskFull), third];
            let (w, key) = stale_group(copies, Content::value("v"), modes.clone());

            let found = read(&w, key, Level::Quorum).await.unwrap();

            assert_eq!(found.value(), b"v", "{copies} copies, {modes:?}");
            assert!(!found.strict, "{copies} copies, {modes:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn read_fails_if_it_cannot_do_without_its_repair() {
    let expired =
        Content::Value { bytes: "v".into(), content_type: None, expires_at_ms: Some(NOW_MS - 500) };

    for (content, refusal, level) in [
        (Content::value("v"), Refusal::DiskFull, Level::Linearizable),
        (Content::value("v"), Refusal::WritesStopped, Level::Quorum),
        (expired, Refusal::DiskFull, Level::Quorum),
    ] {
        let (w, key) = stale_group(3, content, [Mode::Refusing(refusal), Mode::Down]);

        let result = read(&w, key, level).await;

        assert!(result.is_err(), "{refusal:?} at {level}: {result:?}");
    }
}
