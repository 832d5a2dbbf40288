//! The backup of a lost cluster is restored while clients write and delete the same keys.
//!
//! - Each version that a client gets is above all that the lost cluster may have issued.
//! - No acknowledged write is lost: a read after both returns it.
//! - A restore of missing keys replaces no value.
//!
//! The keys are its own, so that the other checks need not know of writes from before the cluster.
//! Restores with new versions are in [`imports`], where the usual checks judge them.

use std::sync::Arc;
use std::time::Duration;

use a3_node::kv::import::{ImportEntry, ImportLine, LineResult, NewWrites};
use a3_ports::{Clock, Entropy};
use a3_types::{Content, Hlc, Key, Level, Version, Writer};
use tokio::time::{Instant, sleep};

use crate::clients::unrecorded;
use crate::history::{Ask, Request, Terms, Told, Wish};
use crate::imports::{self, Exported};
use crate::machine::Seeded;
use crate::world::World;

/// Returns a time before the start, by every clock.
pub(crate) fn time_of_the_loss(world: &World) -> Hlc {
    Hlc::from_ms(world.places.iter().map(|place| place.clock.wall_ms()).min().unwrap() - 1_000)
}

/// Restores one key after the other until the storm ends.
pub(crate) async fn client(world: Arc<World>, lost_at: Hlc, until: Instant) {
    let random = Seeded::new(world.seed, 148);
    // A cluster with members of release 0.2.0 cannot record when it began.
    if world
        .topology()
        .is_none_or(|topology| topology.epoch.0 > 1 || topology.features.is_default())
    {
        return;
    }
    for number in (0..).take_while(|_| Instant::now() < until) {
        let line = Exported {
            key: Key::new(format!("restored{number}")).unwrap(),
            version: Version::plain(lost_at, Writer(1)),
            written: lost_at,
            content: Content::value(format!("saved{number}")),
        };
        if let Err(violation) = restore_beside_a_write(&world, &random, &line).await {
            world.broken.lock().push(format!("{violation}: {:?}", line.key));
        }
    }
}

async fn restore_beside_a_write(
    world: &World,
    random: &Seeded,
    line: &Exported,
) -> Result<(), &'static str> {
    let any_node = || random.below(world.places.len() as u64) as usize;
    let pause = || sleep(Duration::from_millis(random.between(100, 200)));
    let Exported { key, version, written, content } = line.clone();
    let ask = random.pick(&[Ask::Delete, Ask::Put(format!("new {key}"))]).clone();
    let request = |ask| Request::plain(key.clone(), Level::Linearizable, ask);
    let write = async {
        pause().await;
        let terms = Some(Terms { wish: Wish::Nothing, idempotency: Some("once".into()) });
        unrecorded(world, any_node(), Request { terms, ..request(ask.clone()) }).await
    };
    let restore = async {
        pause().await;
        imports::import_as_it_was(world, any_node(), line).await;
    };
    let (Told::Wrote(receipt), ()) = tokio::join!(biased; write, restore) else { return Ok(()) };
    world.history.count("restore: a client wrote the same key");
    if receipt.version.hlc <= written {
        return Err("the lost cluster may have issued this version");
    }
    if ask != Ask::Delete {
        let line = ImportLine {
            number: 1,
            key: key.clone(),
            entry: ImportEntry::Exact { version, written, content },
        };
        let again = imports::import(world, any_node(), line, Some(NewWrites::IfAbsent)).await;
        if matches!(again, Some(Ok(LineResult::Stored))) {
            return Err("a restore of missing keys replaced a value");
        }
    }
    match unrecorded(world, any_node(), request(Ask::Get)).await {
        Told::Found { text, .. } if text.as_deref() != request(ask.clone()).text() => {
            Err("a restore undid an acknowledged write")
        }
        _ => Ok(()),
    }
}
