//! Retries of plain writes, on the default two copies with one of them missing.

use super::*;
use crate::kv::request::Receipt;

const FIRST_ATTEMPT_MS: u64 = NOW_MS - 500;

async fn retry(w: &World, key: &Key) -> Result<Receipt, Failure> {
    let put = Put {
        key: key.clone(),
        content: NewContent::value("100"),
        level: Level::Quorum,
        deadline: (Instant::now() + Duration::from_secs(1)).into(),
        first_attempt_ms: Some(FIRST_ATTEMPT_MS),
    };
    w.coordinator.put(put).await.map_err(|failed| failed.failure)
}

fn worlds() -> impl Iterator<Item = (World, Key)> {
    [Mode::Down, Mode::Silent].into_iter().map(|mode| {
        let w = world(3, 2);
        let key = w.key(2);
        w.net.set(3, mode);
        (w, key)
    })
}

fn version_at(ms: u64) -> Version {
    Version::plain(Hlc::from_ms(ms), WriterId(3))
}

#[tokio::test(start_paused = true)]
async fn retry_completes_its_attempt_through_the_fallback() {
    for (w, key) in worlds() {
        w.store_value(2, &key, version_at(FIRST_ATTEMPT_MS), "100");

        let receipt = retry(&w, &key).await.unwrap();

        assert_eq!(receipt.version, version_at(FIRST_ATTEMPT_MS));
        assert_eq!(receipt.hinted, [(NodeNum(3), NodeNum(1))]);
    }
}

#[tokio::test(start_paused = true)]
async fn retry_fails_only_for_an_update_of_a_value_from_during_the_call() {
    for (base_ms, is_overtaken) in [(FIRST_ATTEMPT_MS, true), (FIRST_ATTEMPT_MS - 100, false)] {
        for (w, key) in worlds() {
            w.store_value(2, &key, version_at(base_ms).next_conditional().unwrap(), "99");

            let failure =
                retry(&w, &key).await.err().map(|failure| (failure.kind, failure.outcome));

            let overtaken = (FailureKind::Overtaken, Some(Outcome::Unknown));
            assert_eq!(failure, is_overtaken.then_some(overtaken));
        }
    }
}
