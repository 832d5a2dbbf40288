//! Results in the log and in the sorted table, compared with a map.

use std::collections::BTreeMap;
use std::path::Path;

use a3_ports::ReplicaReply;
use a3_types::limits::RESULT_RETENTION_MS;
use a3_types::{
    Ballot, Hlc, IdempotencyId, IdempotencyRecord, IdempotentResult, Key, NodeNum, ResultId, Slot,
    Version,
};
use proptest::collection::vec;
use proptest::prelude::*;
use rusqlite::hooks::{AuthAction, AuthContext, Authorization};

use crate::database::connection::SyncMode;
use crate::engine::{BatchTime, Engine, Mutation, MutationOutcome};

const SLOT: Slot = Slot(7);
const STEP_MS: u64 = RESULT_RETENTION_MS / 4;

fn open(dir: &Path, logged_results_max: usize) -> Engine {
    let engine = Engine::open(&dir.join("db"), NodeNum(1), SyncMode::Normal, 0).unwrap();
    engine.with_result_log(logged_results_max)
}

fn transferred(engine: &Engine) -> BTreeMap<ResultId, IdempotencyRecord> {
    let mut all = BTreeMap::new();
    loop {
        let page =
            engine.result_log.read_page(&engine.conn, SLOT, all.keys().last().copied(), 2).unwrap();
        if page.is_empty() {
            return all;
        }
        all.extend(page);
    }
}

#[test]
fn batch_fails_when_the_lookup_of_a_result_fails() {
    let dir = tempfile::tempdir().unwrap();
    let mut engine = open(dir.path(), 10);
    let deny_lookup = |context: AuthContext<'_>| match context.action {
        AuthAction::Read { table_name: "result_log", column_name: "result" } => Authorization::Deny,
        _ => Authorization::Allow,
    };
    engine.conn.authorizer(Some(deny_lookup)).unwrap();
    let result = IdempotencyRecord {
        request: IdempotencyId { key: 1, request: 0 },
        answer: IdempotentResult::ConditionFailed,
        version: Version::default(),
        until_ms: STEP_MS,
    };

    // Storing the second copy looks up the first one.
    let remember = Mutation::Remember { slot: SLOT, results: vec![(ResultId(1), result); 2] };
    let applied = engine.apply(BatchTime::default(), &[remember]);

    assert!(applied.is_err(), "{applied:?}");
    assert_eq!(engine.result_log.len(), 0);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn results_are_kept_until_they_expire_regardless_of_index_size(
        size in 0..20usize,
        steps in vec((vec((0..24u128, 1..8u64), 0..8), any::<bool>()), 1..10),
    ) {
        let dir = tempfile::tempdir().unwrap();
        let key = Key::new("k").unwrap();
        let mut engine = open(dir.path(), size);
        let mut expected = BTreeMap::<ResultId, IdempotencyRecord>::new();

        for ((new, restarts), step) in steps.into_iter().zip(1..) {
            let now = Hlc::from_ms(step * STEP_MS);
            let result = |(name, steps): (u128, u64)| IdempotencyRecord {
                request: IdempotencyId { key: name, request: 0 },
                answer: IdempotentResult::ConditionFailed,
                version: Version::default(),
                until_ms: now.ms() + steps * STEP_MS,
            };
            let with_id = |one: IdempotencyRecord| (ResultId::from_keys(&key, one.request.key), one);
            let results: Vec<_> = new.into_iter().map(result).map(with_id).collect();
            for (id, result) in &results {
                let kept = expected.entry(*id).or_insert(*result);
                kept.until_ms = kept.until_ms.max(result.until_ms);
            }
            expected.retain(|_, result| result.until_ms > now.ms());

            let ballot = Ballot::highest_at(now);
            let results_of = (0..24).collect();
            let batch = [
                Mutation::ExpireResults { now, limit: 3 },
                Mutation::Remember { slot: SLOT, results },
                Mutation::Prepare { slot: SLOT, key: key.clone(), ballot, results_of },
            ];
            let reply = engine.apply(BatchTime::default(), &batch).unwrap().remove(2);
            let MutationOutcome::Reply(ReplicaReply::Promised(promise)) = reply else { panic!() };
            if restarts {
                drop(engine);
                engine = open(dir.path(), size);
            }

            let promised = promise.results.matches.into_iter().map(with_id).collect();
            for mut found in [promised, transferred(&engine)] {
                found.retain(|_, result| result.until_ms > now.ms());
                prop_assert_eq!(&found, &expected);
            }
            prop_assert!(engine.result_log.len() <= size);
        }

        let expire = Mutation::ExpireResults { now: Hlc::from_ms(20 * STEP_MS), limit: 100 };
        engine.apply(BatchTime::default(), &[expire]).unwrap();
        prop_assert_eq!((engine.result_log.len(), transferred(&engine).len()), (0, 0));
    }
}
