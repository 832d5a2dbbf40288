//! Restores the backup of a lost cluster while a client writes and deletes the same keys.
//!
//! - Every new version is higher than any that the lost cluster could have issued.
//! - The restore never undoes an acknowledged write.
//! - Restoring only missing keys never replaces a value.
//!
//! This scenario uses its own keys, so the other checks need not handle writes that predate the
//! cluster. Restores that assign new versions are covered by [`imports`].

use std::sync::Arc;
use std::time::Duration;

use a3_node::kv::import::{ImportEntry, ImportLine, LineResult, WriteMode};
use a3_ports::{Clock, Entropy};
use a3_types::{Content, Hlc, Key, Level, Version, WriterId};
use tokio::time::{Instant, sleep};

use crate::clients::send_unrecorded;
use crate::history::{Action, Conditional, Precondition, Request, Response};
use crate::imports::{self, ExportLine};
use crate::runtime::SimRng;
use crate::world::World;

/// Returns a time that precedes the start of the run on every clock.
pub(crate) fn lost_cluster_time(world: &World) -> Hlc {
    Hlc::from_ms(
        world.machines.iter().map(|machine| machine.clock.wall_ms()).min().unwrap() - 1_000,
    )
}

/// Restores one key after the other until the storm ends.
pub(crate) async fn client(world: Arc<World>, lost_at: Hlc, deadline: Instant) {
    let random = SimRng::new(world.seed, 148);
    // A cluster with members of release 0.2.0 cannot record when it began.
    if world
        .topology()
        .is_none_or(|topology| topology.epoch.0 > 1 || topology.features.is_default())
    {
        return;
    }

    for number in (0..).take_while(|_| Instant::now() < deadline) {
        let line = ExportLine {
            key: Key::new(format!("restored{number}")).unwrap(),
            version: Version::plain(lost_at, WriterId(1)),
            written: lost_at,
            content: Content::value(format!("saved{number}")),
        };
        if let Err(violation) = race_restore_with_write(&world, &random, &line).await {
            world.report(format!("{violation}: {:?}", line.key));
        }
    }
}

async fn race_restore_with_write(
    world: &World,
    random: &SimRng,
    line: &ExportLine,
) -> Result<(), &'static str> {
    let any_node = || random.below(world.machines.len() as u64) as usize;
    let pause = || sleep(Duration::from_millis(random.between(100, 200)));
    let ExportLine { key, version, written, content } = line.clone();
    let action = random.pick(&[Action::Delete, Action::Put(format!("new {key}"))]).clone();
    let request = |action| Request::plain(key.clone(), Level::Linearizable, action);

    let write = async {
        pause().await;
        let conditional = Some(Conditional {
            precondition: Precondition::Unconditional,
            idempotency: Some("once".into()),
        });
        send_unrecorded(world, any_node(), Request { conditional, ..request(action.clone()) }).await
    };
    let restore = async {
        pause().await;
        imports::import_with_version(world, any_node(), line).await;
    };
    let (Response::Wrote(receipt), ()) = tokio::join!(biased; write, restore) else {
        return Ok(());
    };
    world.history.count("restore: a client wrote the same key");

    if receipt.version.hlc <= written {
        return Err("a new write got a version that the lost cluster may have used");
    }

    if action != Action::Delete {
        let line = ImportLine {
            number: 1,
            key: key.clone(),
            entry: ImportEntry::Exact { version, written, content },
        };
        let result = imports::import(world, any_node(), line, Some(WriteMode::IfAbsent)).await;
        if matches!(result, Some(Ok(LineResult::Stored))) {
            return Err("a restore of missing keys replaced a value");
        }
    }

    match send_unrecorded(world, any_node(), request(Action::Get)).await {
        Response::Found { text, .. } if text.as_deref() != request(action.clone()).text() => {
            Err("a restore undid an acknowledged write")
        }
        _ => Ok(()),
    }
}
