//! Versions and values. An ETag names one value for the whole life of its key. A value has only the
//! versions that it may have. A write without effect is on no disk.

use std::collections::{BTreeMap, BTreeSet};

use a3_node::kv::request::FailureKind;
use a3_types::{Level, Version};

use super::{Verdict, none};
use crate::history::{Contents, Held, Operation, Told};
use crate::world::World;

pub(super) fn all(world: &World, history: &[Operation]) -> Verdict {
    let seen = world.witness.seen();
    match_the_disks(world, history, &seen)?;
    values_have_few_versions(history, &seen)?;
    not_applied_is_nowhere(world, history, &seen)?;
    reads_are_of_writes(history)
}

/// Checks that receipts, reads and failed conditions match the disks. A failed condition or a
/// linearizable read may refer to a version that was chosen, and superseded before it became a row.
/// Both may also name a write that shared its ballot with later ones: `linear` checks that.
fn match_the_disks(world: &World, history: &[Operation], seen: &Contents) -> Verdict {
    let held = |o: &Operation, version: Version| seen.get(&(o.key().clone(), version));
    let accepted = world.witness.ever_accepted();
    let decided = |o: &Operation, version: Version, content: &dyn Fn(&Held) -> bool| {
        accepted.iter().any(|(key, v, held)| (key, *v) == (o.key(), version) && content(held))
    };
    let is_built_upon = |o: &Operation, version: Version| {
        accepted.iter().any(|(key, v, _)| key == o.key() && v.same_stamp(&version) && *v > version)
    };
    for o in history {
        let agrees = match &o.told {
            // An acknowledged write may be on no disk, if a newer one superseded it everywhere
            // before it arrived.
            Told::Wrote(receipt) => {
                held(o, receipt.version).is_none_or(|held| o.request.made(held))
            }
            // `ends` checks expiry tombstones.
            Told::Found { version: Some(version), text, .. } if version.is_expiry() => {
                text.is_none()
            }
            Told::Found { version: Some(version), text, .. } => {
                let on_disk = held(o, *version).is_some_and(|held| held.text == *text);
                let is_decided = || {
                    decided(o, *version, &|held| held.text == *text)
                        || held(o, *version).is_none() && is_built_upon(o, *version)
                };
                on_disk || o.request.level == Level::Linearizable && is_decided()
            }
            Told::Found { version: None, .. } => true,
            _ => o.met().flatten().is_none_or(|version| {
                held(o, version).is_some_and(|held| held.text.is_some())
                    || decided(o, version, &|held| held.text.is_some())
                    || is_built_upon(o, version)
            }),
        };
        if !agrees {
            return Err(format!("a version that no disk ever held with this content: {o}"));
        }
    }
    Ok(())
}

/// Checks how many versions a value has, without those of touches. Only a plain write may be
/// restamped, once, and only if some disk had another write's version above its first one. Its own
/// copy, and conditional writes on top of it, are no reason. A restamp would then overwrite writes
/// that saw the first version.
fn values_have_few_versions(history: &[Operation], seen: &Contents) -> Verdict {
    let mut stamps: BTreeMap<&str, BTreeSet<Version>> = BTreeMap::new();
    for ((_, version), held) in seen.iter().filter(|(_, held)| !held.is_touched()) {
        if let Some(text) = &held.text {
            stamps.entry(text).or_default().insert(*version);
        }
    }
    for o in history {
        let Some(versions) = o.request.text().and_then(|text| stamps.get(text)) else { continue };
        let allowed = if o.request.level == Level::Linearizable { 1 } else { 2 };
        if versions.len() > allowed {
            return Err(format!("stamped more than {allowed} times, {versions:?}: {o}"));
        }
        let (Some(first), Some(second)) = (versions.first(), versions.iter().nth(1)) else {
            continue;
        };
        let between = seen.range((o.key().clone(), *first)..(o.key().clone(), *second));
        // A replica with a purge floor rejects older writes, as if it had a newer record.
        let purged = o.floor >= *first;
        if !purged && !between.into_iter().any(|((_, version), _)| !version.same_stamp(first)) {
            return Err(format!(
                "stamped {second:?} after {first:?}, though no other write was in its way: {o}"
            ));
        }
    }
    Ok(())
}

/// Checks that no disk has the value of a write without effect. Tombstones are skipped, because
/// nothing distinguishes them. A request that was sent several times may have succeeded in another
/// attempt. If a write ended with a failed condition or a reused `Idempotency-Key`, a minority may
/// have accepted it before a higher ballot preempted it.
fn not_applied_is_nowhere(world: &World, history: &[Operation], seen: &Contents) -> Verdict {
    let stored: BTreeSet<&str> = seen.values().filter_map(|held| held.text.as_deref()).collect();
    let accepted = world.witness.ever_accepted();
    let accepted: BTreeSet<&str> =
        accepted.iter().filter_map(|(_, _, held)| held.text.as_deref()).collect();
    let maybe: BTreeSet<&str> =
        history.iter().filter(|o| !o.without_effect()).filter_map(|o| o.request.text()).collect();
    let is_judged = |o: &&Operation| {
        o.met().is_some() || o.failure().is_some_and(|f| f.kind == FailureKind::KeyReused)
    };
    let refused: BTreeSet<&str> =
        history.iter().filter(is_judged).filter_map(|o| o.request.text()).collect();
    let lied = |o: &&Operation| {
        let text = o.request.text().filter(|text| !maybe.contains(text));
        let traces =
            |text| stored.contains(text) || accepted.contains(text) && !refused.contains(text);
        o.without_effect() && text.is_some_and(traces)
    };
    none(history.iter().filter(lied), "said to have no effect, and some disk had it")?;
    let maybe: BTreeSet<u64> = history
        .iter()
        .filter(|o| !o.without_effect())
        .filter_map(|o| o.request.touches())
        .collect();
    let touched: BTreeSet<u64> = seen.values().filter_map(|held| held.ttl).collect();
    let lied = |o: &&Operation| {
        let ttl = o.request.touches().filter(|ttl| !maybe.contains(ttl));
        o.without_effect() && ttl.is_some_and(|ttl| touched.contains(&ttl))
    };
    none(
        history.iter().filter(lied),
        "a touch that was said to have no effect, and some disk had it",
    )
}

/// Checks that no read returns a value before its write began.
fn reads_are_of_writes(history: &[Operation]) -> Verdict {
    let mut began: BTreeMap<&str, u64> = BTreeMap::new();
    for o in history {
        if let Some(text) = o.request.text() {
            let first = began.entry(text).or_insert(o.began);
            *first = o.began.min(*first);
        }
    }
    let odd = |o: &&Operation| match &o.told {
        Told::Found { text: Some(text), .. } => {
            began.get(text.as_str()).is_none_or(|began| *began > o.ended)
        }
        _ => false,
    };
    none(history.iter().filter(odd), "read what nobody wrote")
}
