//! The list of access tokens: its merge, its limits, and which tokens it accepts.

use proptest::prelude::*;
use uuid::Uuid;

use super::*;

const NOW_S: u64 = 1_800_000_000;
const NOW_MS: u64 = NOW_S * 1000;

fn cluster() -> ClusterId {
    ClusterId::founded(Uuid::from_u128(1), NOW_MS - 60_000)
}

fn token(id: usize, expires: Option<u64>) -> AccessToken {
    AccessToken {
        id: AccessId(format!("{id:012x}")),
        name: format!("t{id}"),
        created: NOW_S,
        expires,
        cluster: Some(cluster()),
        creator: None,
        grants: Grants { admin: true, ..Grants::default() },
    }
}

fn list_of(tokens: impl IntoIterator<Item = (AccessToken, bool)>) -> AccessList {
    let mut list = AccessList::default();
    for (token, revoked) in tokens {
        list.merge(AccessEntries::of(token, revoked));
    }
    list
}

/// A list after some tokens were created and revoked. Some came through an older release.
fn list() -> impl Strategy<Value = AccessList> {
    prop::collection::vec((0usize..6, any::<[bool; 2]>()), 0..8).prop_map(|steps| {
        list_of(steps.into_iter().map(|(id, [revoked, is_whole])| {
            (AccessToken { cluster: is_whole.then(cluster), ..token(id, None) }, revoked)
        }))
    })
}

proptest! {
    #[test]
    fn merging_is_independent_of_the_order_and_keeps_revocations(
        (a, b, c) in (list(), list(), list()),
    ) {
        let merged = |lists: [&AccessList; 3]| {
            let mut all = AccessList::default();
            for list in lists {
                all.merge(list.entries().clone());
            }
            all
        };
        let all = merged([&a, &b, &c]);
        prop_assert_eq!(&all, &merged([&c, &a, &b]));
        prop_assert_eq!(&all, &merged([&all, &b, &b]));
        for list in [&a, &b, &c] {
            prop_assert_eq!(list.digest() == all.digest(), list.entries() == all.entries());
            for (id, listed) in &list.entries().0 {
                prop_assert!(!listed.revoked || all.get(id).unwrap().revoked);
            }
        }
        prop_assert_eq!(&AccessEntries::decode(&all.entries().encode()).unwrap(), all.entries());
    }
}

#[test]
fn revocation_stays_until_the_token_has_expired_everywhere() {
    let (brief, lasting) = (token(1, Some(NOW_S)), token(2, None));
    let mut list = list_of([(brief.clone(), true), (lasting.clone(), true)]);
    assert_eq!(list.drop_expired(NOW_MS + 1000), []);
    assert_eq!(list.drop_expired(NOW_MS + KEPT_EXPIRED_MS), std::slice::from_ref(&brief.id));
    assert_eq!(list.merge(AccessEntries::of(brief.clone(), true)), []);
    assert_eq!(list.drop_expired(u64::MAX), []);
    assert_eq!(list.digest(), list_of([(lasting, true)]).digest());
    list.drop_expired(NOW_MS);
    assert_eq!(list.merge(AccessEntries::of(brief, true)).len(), 1, "the clock was corrected");
}

#[test]
fn revoked_and_expired_tokens_make_room() {
    let mut list = list_of((0..ACCESS_TOKENS_MAX).map(|n| (token(n, Some(NOW_S + 1)), false)));
    let next = token(ACCESS_TOKENS_MAX, None);
    assert!(list.check_capacity(&next, NOW_MS).is_err());
    assert_eq!(list.check_capacity(&next, NOW_MS + 1000), Ok(()));
    list.merge(AccessEntries::of(token(0, Some(NOW_S + 1)), true));
    assert_eq!(list.check_capacity(&next, NOW_MS), Ok(()));
}

#[test]
fn list_full_of_lasting_revocations_has_room_for_tokens_with_a_ttl() {
    let mut list = AccessList::default();
    let revoked = |n: usize| (AccessId(n.to_string()), ListedToken { token: None, revoked: true });
    list.entries.0.extend((0..ACCESS_LIST_MAX).map(revoked));
    assert!(list.check_capacity(&token(1, None), NOW_MS).unwrap_err().contains("with a ttl"));
    assert_eq!(list.check_capacity(&token(1, Some(NOW_S + 1)), NOW_MS), Ok(()));
}

#[test]
fn released_revocation_in_upper_case_takes_effect() {
    let token = token(0xabc, None);
    let mut list = list_of([(token.clone(), false)]);
    list.merge(AccessEntries::decode(br#"{"000000000ABC":{"revoked":true}}"#).unwrap());
    assert_eq!(list.judge(&token, Some(cluster()), NOW_MS), Err(TokenRejection::Revoked));
}

#[test]
fn incomplete_list_accepts_only_commands() {
    let command = AccessToken::of_command(AccessId("c".into()), NOW_S);
    let list = list_of([(token(1, None), true), (token(2, None), false)]);
    let judged = |token| list.judge(&token, None, NOW_MS);
    assert_eq!(judged(token(1, None)), Err(TokenRejection::Revoked));
    assert_eq!(judged(token(2, None)), Err(TokenRejection::ListIncomplete));
    assert_eq!(judged(command.clone()), Ok(false));
    let namesake = AccessToken { cluster: Some(cluster()), ..command };
    assert_eq!(judged(namesake), Err(TokenRejection::ListIncomplete));
}

#[test]
fn token_of_another_cluster_is_rejected_and_an_unknown_one_is_listed() {
    let released = |id, created| AccessToken { cluster: None, created, ..token(id, None) };
    let naming = |cluster| AccessToken { cluster: Some(cluster), ..token(2, None) };
    let list = list_of([(released(1, 0), false)]);
    for (token, judged) in [
        (naming(cluster()), Ok(true)),
        (naming(AccessToken::ANY_CLUSTER), Ok(true)),
        (naming(ClusterId(Uuid::from_u128(2))), Err(TokenRejection::OtherCluster)),
        (released(1, 0), Ok(false)),
        (released(2, NOW_S), Ok(true)),
        (released(2, NOW_S - 60), Err(TokenRejection::OtherCluster)),
    ] {
        assert_eq!(list.judge(&token, Some(cluster()), NOW_MS), judged, "{token:?}");
    }
}
