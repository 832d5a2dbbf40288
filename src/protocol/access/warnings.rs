//! Decides which access tokens an operator must be warned about: those that a client keeps using
//! although they are refused, and those that are in use shortly before they expire.
//!
//! The caller passes only tokens that the cluster's CA has signed, so strangers cause no warnings.

use std::collections::BTreeMap;

use a3_types::limits::WARNED_TOKENS_MAX;
use a3_types::{AccessToken, AccessTokenId, Warning, WarningCause, Warnings};

use super::AccessList;

const MINUTE_MS: u64 = 60_000;
/// Fewer refusals are ignored, such as those of someone who checks that a revocation works.
const REFUSALS_MIN: u64 = 3;
/// Refusals must go on for this long, so that the last requests with a rotated token are ignored.
const REFUSED_FOR_MS: u64 = 30_000;
/// The warning outlasts the last refusal by at least this long.
const REFUSAL_HOLD_MS: u64 = 30_000;
/// Refusals that are further apart are unrelated.
const REFUSAL_GAP_MS_MAX: u64 = 90 * MINUTE_MS;
/// A token expires soon during the last fifth of its life, but for no longer than this.
const EXPIRY_NOTICE_MS_MAX: u64 = 14 * 24 * 60 * MINUTE_MS;
/// How long clients may take to switch to a token's replacement.
const ROTATION_MS: u64 = 10 * MINUTE_MS;

/// The tokens that were recently refused, or accepted shortly before their expiry.
#[derive(Debug, Default)]
pub struct WatchedTokens(BTreeMap<AccessTokenId, WatchedToken>);

#[derive(Debug)]
struct WatchedToken {
    name: String,
    last_use_ms: u64,
    state: State,
}

#[derive(Clone, Copy, Debug)]
enum State {
    Refused(Refusals),
    Expiring(Expiry),
}

/// A series of refusals without an accepted request in between.
#[derive(Clone, Copy, Debug)]
struct Refusals {
    cause: WarningCause,
    count: u64,
    first_ms: u64,
    longest_gap_ms: u64,
    /// Whether another token with the same name was accepted after the last refusal.
    is_replaced: bool,
}

#[derive(Clone, Copy, Debug)]
struct Expiry {
    at_ms: u64,
    /// How long before `at_ms` the warning may start.
    notice_ms: u64,
    /// When a token with the same name and a longer life appeared.
    replaced_ms: Option<u64>,
}

impl WatchedTokens {
    pub fn on_accepted(&mut self, token: &AccessToken, now_ms: u64) {
        for state in self.states_with_name(&token.name) {
            if let State::Refused(refusals) = state {
                refusals.is_replaced = true;
            }
        }

        match (self.0.get_mut(&token.id), Expiry::if_imminent(token, now_ms)) {
            (Some(WatchedToken { state: State::Expiring(_), last_use_ms, .. }), Some(_)) => {
                *last_use_ms = now_ms;
            }
            (_, Some(expiry)) => self.watch(token, State::Expiring(expiry), now_ms),
            (_, None) => {
                self.0.remove(&token.id);
            }
        }
    }

    pub fn on_refused(&mut self, token: &AccessToken, cause: WarningCause, now_ms: u64) {
        let mut refusals =
            Refusals { cause, count: 1, first_ms: now_ms, longest_gap_ms: 0, is_replaced: false };

        if let Some(WatchedToken { state: State::Refused(earlier), last_use_ms, .. }) =
            self.0.get(&token.id)
            && now_ms.abs_diff(*last_use_ms) <= REFUSAL_GAP_MS_MAX
        {
            refusals.count += earlier.count;
            refusals.first_ms = earlier.first_ms;
            refusals.longest_gap_ms = earlier.longest_gap_ms.max(now_ms.abs_diff(*last_use_ms));
        }
        self.watch(token, State::Refused(refusals), now_ms);
    }

    /// Notes that `token` was added to the cluster's list, possibly to replace an expiring one.
    pub fn on_listed(&mut self, token: &AccessToken, now_ms: u64) {
        for state in self.states_with_name(&token.name) {
            if let State::Expiring(expiry) = state
                && !token.is_expired(expiry.at_ms)
            {
                expiry.replaced_ms.get_or_insert(now_ms);
            }
        }
    }

    pub fn warnings(&self, list: &AccessList, now_ms: u64) -> Warnings {
        let warning = |(id, token): (&AccessTokenId, &WatchedToken)| {
            let (cause, is_due) = match token.state {
                State::Refused(refusals) => {
                    (refusals.cause, refusals.persist(token.last_use_ms, now_ms))
                }
                State::Expiring(expiry) => {
                    let is_revoked = list.get(id).is_some_and(|listed| listed.revoked);
                    let is_due = !is_revoked && expiry.affects_a_client(token.last_use_ms, now_ms);
                    (WarningCause::TokenExpiring, is_due)
                }
            };
            is_due.then(|| Warning { cause, token: Some(token.name.clone()) })
        };
        self.0.iter().filter_map(warning).collect()
    }

    fn states_with_name(&mut self, name: &str) -> impl Iterator<Item = &mut State> {
        self.0.values_mut().filter(move |token| token.name == name).map(|token| &mut token.state)
    }

    fn watch(&mut self, token: &AccessToken, state: State, now_ms: u64) {
        let watched = WatchedToken { name: token.name.clone(), last_use_ms: now_ms, state };
        self.0.insert(token.id.clone(), watched);

        if self.0.len() > WARNED_TOKENS_MAX
            && let Some((oldest, _)) = self.0.iter().min_by_key(|(_, old)| old.last_use_ms)
        {
            self.0.remove(&oldest.clone());
        }
    }
}

impl Refusals {
    fn persist(&self, last_ms: u64, now_ms: u64) -> bool {
        // A client that calls rarely has recovered once it skips a call, or uses another token.
        let next_call_ms = if self.is_replaced { 0 } else { self.longest_gap_ms * 3 / 2 };

        self.count >= REFUSALS_MIN
            && last_ms.abs_diff(self.first_ms) >= REFUSED_FOR_MS
            && now_ms.abs_diff(last_ms) <= REFUSAL_HOLD_MS.max(next_call_ms)
    }
}

impl Expiry {
    fn if_imminent(token: &AccessToken, now_ms: u64) -> Option<Self> {
        let at_ms = token.expires?.saturating_mul(1000);
        let life_ms = at_ms.saturating_sub(token.created.saturating_mul(1000));
        let notice_ms = (life_ms / 5).min(EXPIRY_NOTICE_MS_MAX);
        (at_ms.saturating_sub(now_ms) <= notice_ms).then_some(Self {
            at_ms,
            notice_ms,
            replaced_ms: None,
        })
    }

    fn affects_a_client(&self, last_use_ms: u64, now_ms: u64) -> bool {
        // A token of 30 days may be used only at night, but one of an hour is soon abandoned.
        let is_in_use = now_ms.abs_diff(last_use_ms) <= self.notice_ms / 4;
        let is_replaced =
            self.replaced_ms.is_some_and(|at_ms| last_use_ms <= at_ms.saturating_add(ROTATION_MS));
        is_in_use && !is_replaced && now_ms < self.at_ms
    }
}

#[cfg(test)]
mod tests {
    use a3_types::Grants;

    use super::*;
    use crate::access::AccessEntries;

    const DAY_MS: u64 = 24 * 60 * MINUTE_MS;

    fn token(id: &str, days: Option<u64>) -> AccessToken {
        AccessToken {
            id: AccessTokenId(id.into()),
            name: "shop".into(),
            created: 0,
            expires: days.map(|days| days * DAY_MS / 1000),
            cluster: None,
            creator: None,
            ca: None,
            grants: Grants::default(),
        }
    }

    fn causes(watched: &WatchedTokens, now_ms: u64) -> Vec<&'static str> {
        let warnings = watched.warnings(&AccessList::default(), now_ms);
        warnings.iter().map(|warning| warning.cause.as_str()).collect()
    }

    fn refused_at(seconds: impl IntoIterator<Item = u64>) -> WatchedTokens {
        let mut watched = WatchedTokens::default();
        for second in seconds {
            watched.on_refused(&token("1", None), WarningCause::TokenRevoked, second * 1000);
        }
        watched
    }

    #[test]
    fn refusals_count_after_half_a_minute_and_end_as_long_after_the_last() {
        assert_eq!(causes(&refused_at(0..30), 40_000), [""; 0]);
        assert_eq!(causes(&refused_at([0, 600]), 600_000), [""; 0]);

        let watched = refused_at(0..=30);
        assert_eq!(causes(&watched, 30_000), ["revoked"]);
        assert_eq!(causes(&watched, 60_000), ["revoked"]);
        assert_eq!(causes(&watched, 60_001), [""; 0]);
    }

    #[test]
    fn warning_about_an_hourly_client_lasts_between_its_calls_until_it_has_a_new_token() {
        let mut hourly = refused_at([0, 1, 3600, 3601]);
        assert_eq!(causes(&hourly, 130 * MINUTE_MS), ["revoked"]);
        assert_eq!(causes(&hourly, 151 * MINUTE_MS), [""; 0]);

        hourly.on_accepted(&token("2", None), 70 * MINUTE_MS);
        assert_eq!(causes(&hourly, 70 * MINUTE_MS), [""; 0]);

        assert_eq!(causes(&refused_at([0, 1, 86_400]), DAY_MS), [""; 0]);
    }

    #[test]
    fn client_with_a_new_token_does_not_hide_one_with_the_old_token() {
        let mut watched = refused_at(0..=30);
        watched.on_accepted(&token("2", None), 31_000);
        assert_eq!(causes(&watched, 32_000), ["revoked"]);
    }

    #[test]
    fn accepted_request_ends_the_refusals() {
        let mut watched = refused_at(0..=60);
        watched.on_accepted(&token("1", None), 61_000);
        watched.on_refused(&token("1", None), WarningCause::TokenNotAllowed, 62_000);
        assert_eq!(causes(&watched, 62_000), [""; 0]);
    }

    #[test]
    fn notice_of_an_expiry_is_a_fifth_of_the_life_and_at_most_two_weeks() {
        for (days, first_day) in [(5, 4), (30, 24), (365, 351)] {
            let mut watched = WatchedTokens::default();
            let notice_ms = first_day * DAY_MS;

            watched.on_accepted(&token("1", Some(days)), notice_ms - 1);
            assert_eq!(causes(&watched, notice_ms), [""; 0]);

            watched.on_accepted(&token("1", Some(days)), notice_ms);
            assert_eq!(causes(&watched, notice_ms + DAY_MS / 4), ["expiring"]);
            assert_eq!(causes(&watched, days * DAY_MS - 1), [""; 0], "it is no longer in use");

            watched.on_accepted(&token("1", Some(days)), days * DAY_MS - 1);
            assert_eq!(causes(&watched, days * DAY_MS - 1), ["expiring"]);
            assert_eq!(causes(&watched, days * DAY_MS), [""; 0]);
        }
    }

    #[test]
    fn replacement_ends_the_notice_unless_the_old_token_stays_in_use() {
        let (old, now_ms) = (token("1", Some(30)), 25 * DAY_MS);
        let mut watched = WatchedTokens::default();
        watched.on_accepted(&old, now_ms);

        watched.on_listed(&old, now_ms);
        watched.on_listed(&AccessToken { name: "other".into(), ..token("2", None) }, now_ms);
        assert_eq!(causes(&watched, now_ms), ["expiring"]);

        watched.on_listed(&token("3", Some(60)), now_ms);
        watched.on_accepted(&old, now_ms + ROTATION_MS);
        assert_eq!(causes(&watched, now_ms + DAY_MS), [""; 0]);

        watched.on_accepted(&old, now_ms + DAY_MS);
        assert_eq!(causes(&watched, now_ms + DAY_MS), ["expiring"]);

        let mut list = AccessList::default();
        list.merge(AccessEntries::single(old, true));
        assert_eq!(watched.warnings(&list, now_ms + DAY_MS), Warnings::new());
    }

    #[test]
    fn many_tokens_take_bounded_memory_and_do_not_hide_a_busy_client() {
        let mut watched = WatchedTokens::default();
        for second in 0..1000 {
            let once = token(&format!("job-{second}"), None);
            watched.on_refused(&once, WarningCause::TokenExpired, second * 1000);
            watched.on_refused(&token("1", None), WarningCause::TokenRevoked, second * 1000);
        }

        assert_eq!(watched.0.len(), WARNED_TOKENS_MAX);
        assert_eq!(causes(&watched, 1_000_000), ["revoked"]);
    }
}
