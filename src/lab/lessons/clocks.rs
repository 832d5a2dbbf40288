//! Explains why an experiment with clocks fails after a clock was set ahead.
//!
//! Hybrid logical clocks never go backward. Once the nodes have seen a timestamp from the future,
//! they count on from there and ignore their wall clocks, even after the fault is healed.

use a3_timeline::{EventKind, TimelineEvent};
use a3_types::Version;

/// A smaller lead is normal after a restart, when a node skips the timestamps that it had reserved.
const LEAD_MS_MIN: u64 = 5000;

/// Returns advice for the learner if the latest write got a timestamp from the future.
pub(super) fn explain_future_timestamps(events: &[TimelineEvent], now_ms: u64) -> Option<String> {
    let stored = events.iter().filter(|event| event.kind == EventKind::Stored);
    let timestamps = stored.filter_map(|event| {
        let version: Version = event.version.as_ref()?.parse().ok()?;
        Some((version.hlc.ms(), event.at_ms))
    });
    let (timestamp_ms, stored_at_ms) = timestamps.max()?;
    if timestamp_ms < stored_at_ms + LEAD_MS_MIN {
        return None;
    }

    let advice = match timestamp_ms.saturating_sub(now_ms).div_ceil(1000) {
        0 => "Real time has caught up by now, so try again".to_owned(),
        seconds => {
            format!("Real time catches up in {seconds} s; heal the clock and try again then")
        }
    };
    Some(format!(
        "A clock that was set ahead has pushed the timestamps into the future. They never go \
         backward, so setting a clock back has no effect on a node that has seen them. {advice}."
    ))
}

#[cfg(test)]
mod tests {
    use a3_types::Hlc;

    use super::*;

    fn stored(at_ms: u64, timestamp_ms: u64) -> TimelineEvent {
        let version = Version { hlc: Hlc::from_ms(timestamp_ms), ..Version::default() };
        let version = Some(version.to_string());
        TimelineEvent { kind: EventKind::Stored, at_ms, version, ..TimelineEvent::default() }
    }

    #[test]
    fn future_timestamp_is_explained_until_a_write_gets_a_normal_one() {
        let events = [stored(1000, 1500), stored(10_000, 100_000), stored(110_000, 110_000)];
        let advice = |count: usize, now_ms| explain_future_timestamps(&events[..count], now_ms);

        assert_eq!(advice(1, 1000), None);
        assert!(advice(2, 30_000).unwrap().contains("in 70 s"));
        assert!(advice(2, 105_000).unwrap().contains("has caught up"));
        assert_eq!(advice(3, 110_000), None);
    }
}
