//! Tests for merging token lists, enforcing their limits, and checking tokens.

use proptest::prelude::*;
use uuid::Uuid;

use super::*;

const NOW_S: u64 = 1_800_000_000;
const NOW_MS: u64 = NOW_S * 1000;

fn cluster() -> ClusterId {
    ClusterId::generate(Uuid::from_u128(1), NOW_MS - 60_000)
}

fn token(id: usize, expires: Option<u64>) -> AccessToken {
    AccessToken {
        id: AccessTokenId(format!("{id:012x}")),
        name: format!("t{id}"),
        created: NOW_S,
        expires,
        cluster: Some(cluster()),
        creator: None,
        ca: None,
        grants: Grants { admin: true, ..Grants::default() },
    }
}

fn list_of(tokens: impl IntoIterator<Item = (AccessToken, bool)>) -> AccessList {
    let mut list = AccessList::default();
    for (token, revoked) in tokens {
        list.merge(AccessEntries::single(token, revoked));
    }
    list
}

/// A list after some tokens were created and revoked. Some came through an older release.
fn list() -> impl Strategy<Value = AccessList> {
    prop::collection::vec((0usize..6, any::<[bool; 2]>()), 0..8).prop_map(|steps| {
        list_of(steps.into_iter().map(|(id, [revoked, has_cluster])| {
            (AccessToken { cluster: has_cluster.then(cluster), ..token(id, None) }, revoked)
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
    let short_lived = token(1, Some(NOW_S));
    let permanent = token(2, None);
    let mut list = list_of([(short_lived.clone(), true), (permanent.clone(), true)]);

    assert_eq!(list.drop_expired(NOW_MS + 1000), []);
    assert_eq!(
        list.drop_expired(NOW_MS + EXPIRED_RETENTION_MS),
        std::slice::from_ref(&short_lived.id)
    );
    assert_eq!(list.merge(AccessEntries::single(short_lived.clone(), true)), []);
    assert_eq!(list.drop_expired(u64::MAX), []);
    assert_eq!(list.digest(), list_of([(permanent, true)]).digest());

    list.drop_expired(NOW_MS);
    assert_eq!(
        list.merge(AccessEntries::single(short_lived, true)).len(),
        1,
        "the clock was corrected"
    );
}

#[test]
fn revoked_and_expired_tokens_free_up_capacity() {
    let mut list = list_of((0..ACCESS_TOKENS_MAX).map(|n| (token(n, Some(NOW_S + 1)), false)));
    let next = token(ACCESS_TOKENS_MAX, None);

    assert!(list.check_capacity(&next, NOW_MS).is_err());
    assert_eq!(list.check_capacity(&next, NOW_MS + 1000), Ok(()));

    list.merge(AccessEntries::single(token(0, Some(NOW_S + 1)), true));
    assert_eq!(list.check_capacity(&next, NOW_MS), Ok(()));
}

#[test]
fn list_full_of_permanent_revocations_accepts_tokens_with_a_ttl() {
    let mut list = AccessList::default();
    let revoked =
        |n: usize| (AccessTokenId(n.to_string()), ListedToken { token: None, revoked: true });
    list.entries.0.extend((0..ACCESS_LIST_ENTRIES_MAX).map(revoked));

    assert!(list.check_capacity(&token(1, None), NOW_MS).unwrap_err().contains("with a ttl"));
    assert_eq!(list.check_capacity(&token(1, Some(NOW_S + 1)), NOW_MS), Ok(()));
}

#[test]
fn uppercase_revocation_from_an_old_release_takes_effect() {
    let token = token(0xabc, None);
    let mut list = list_of([(token.clone(), false)]);
    list.merge(AccessEntries::decode(br#"{"000000000ABC":{"revoked":true}}"#).unwrap());
    assert_eq!(list.check_token(&token, Some(cluster()), NOW_MS), Err(TokenRejection::Revoked));
}

#[test]
fn incomplete_list_accepts_only_commands() {
    let command = AccessToken::for_cli(AccessTokenId("c".into()), NOW_S);
    let list = list_of([(token(1, None), true), (token(2, None), false)]);
    let verdict = |token| list.check_token(&token, None, NOW_MS);

    assert_eq!(verdict(token(1, None)), Err(TokenRejection::Revoked));
    assert_eq!(verdict(token(2, None)), Err(TokenRejection::ListIncomplete));
    assert_eq!(verdict(command.clone()), Ok(false));

    let namesake = AccessToken { cluster: Some(cluster()), ..command };
    assert_eq!(verdict(namesake), Err(TokenRejection::ListIncomplete));
}

#[test]
fn token_of_another_cluster_is_rejected_and_an_unknown_one_is_listed() {
    let legacy = |id, created| AccessToken { cluster: None, created, ..token(id, None) };
    let issued_by = |cluster| AccessToken { cluster: Some(cluster), ..token(2, None) };
    let list = list_of([(legacy(1, 0), false)]);

    for (token, verdict) in [
        (issued_by(cluster()), Ok(true)),
        (issued_by(AccessToken::ANY_CLUSTER), Ok(true)),
        (issued_by(ClusterId(Uuid::from_u128(2))), Err(TokenRejection::OtherCluster)),
        (legacy(1, 0), Ok(false)),
        (legacy(2, NOW_S), Ok(true)),
        (legacy(2, NOW_S - 60), Err(TokenRejection::OtherCluster)),
    ] {
        assert_eq!(list.check_token(&token, Some(cluster()), NOW_MS), verdict, "{token:?}");
    }
}
