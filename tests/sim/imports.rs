//! A client that moves data: it exports all keys now and then, and imports lines.
//!
//! - Lines with a version come from any earlier export, from before later writes, deletes and
//!   purges. Some are sent twice. Each is stored unchanged, or changes nothing.
//! - A majority mostly has such a line already, and the import sends nothing. So other lines come
//!   from another cluster: no disk has their version. Their key is one that no other client uses.
//! - Lines without a version, and lines of an import with `restamp`, are new writes. Each has a
//!   value of its own, so the checks of plain writes apply to them, too.

use std::sync::Arc;
use std::time::Duration;

use a3_node::kv::import::{
    ImportEntry, ImportError, ImportLine, LineResult, NewWrites, Options, PATIENCE,
};
use a3_node::kv::request::{NewContent, Outcome};
use a3_node::listing::ListRequest;
use a3_ports::{Clock, Entropy, Spawn};
use a3_types::{Content, Hlc, Key, Level, Version, Writer, majority};
use bytes::Bytes;
use futures_util::{FutureExt, stream};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use crate::clients::recorded;
use crate::history::{Ask, Request, Told};
use crate::machine::Seeded;
use crate::world::World;

/// The timeout of one attempt to write a line, and of one page of an export.
const ATTEMPT: Duration = Duration::from_secs(1);
/// The time within which an import of a few lines ends.
const ENDS_WITHIN: Duration = PATIENCE.saturating_add(Duration::from_secs(2));
/// The client number in the history.
const CLIENT: usize = 93;
/// The age of the lines from another cluster. A world has one of them. Only recent lines get hints.
const FOREIGN_AGES_MS: [u64; 2] = [0, 60_000];

/// Whether this world has the client: one in eight.
pub(crate) fn is_in(seed: u64) -> bool {
    Seeded::new(seed, 46).below(8) == 0
}

/// A line of an export.
#[derive(Clone, Debug)]
pub(crate) struct Exported {
    pub(crate) key: Key,
    pub(crate) version: Version,
    pub(crate) written: Hlc,
    pub(crate) content: Content,
}

/// Exports and imports until the storm ends.
pub(crate) async fn client(world: Arc<World>, until: Instant) {
    let random = Seeded::new(world.seed, 47);
    let mut exported: Vec<Exported> = Vec::new();
    let mut count = 0;
    let foreign_age_ms = *random.pick(&FOREIGN_AGES_MS);
    while Instant::now() < until {
        sleep(Duration::from_millis(random.between(50, 1_000))).await;
        let at = random.below(world.places.len() as u64) as usize;
        match random.below(6) {
            0 => exported.extend(export(&world, at).await),
            1 | 2 if !exported.is_empty() => {
                let line = random.pick(&exported).clone();
                for _ in 0..random.between(1, 2) {
                    import_as_it_was(&world, at, &line).await;
                }
            }
            3 | 4 => {
                count += 1;
                let written = Hlc::from_ms(world.places[at].clock.wall_ms() - foreign_age_ms);
                import_as_it_was(&world, at, &foreign_line(written, count)).await;
            }
            _ => {
                count += 1;
                let restamped =
                    (!exported.is_empty() && random.below(2) == 0).then(|| random.pick(&exported));
                import_as_new(
                    &world,
                    at,
                    restamped,
                    random.pick(world.keys()),
                    format!("m{count}"),
                )
                .await;
            }
        }
    }
}

/// Returns a line of another cluster's export. Each `count` gives another version and value.
fn foreign_line(written: Hlc, count: u32) -> Exported {
    Exported {
        key: Key::new("foreign").unwrap(),
        version: Version::plain(written, Writer(u32::MAX - count)),
        written,
        content: Content::value(format!("f{count}")),
    }
}

/// Exports the keys of the clients in one page. Returns nothing if the export fails.
async fn export(world: &World, at: usize) -> Vec<Exported> {
    let Some((node, life)) = world.places[at].node() else { return Vec::new() };
    let (prefix, delimiter, from) = (Bytes::new(), Bytes::new(), Bytes::new());
    let question =
        ListRequest { prefix, delimiter, from, limit: 100, values: true, partial: false };
    let page = timeout(ENDS_WITHIN, node.list(question, Instant::now() + ATTEMPT)).await;
    let Some(page) = page.ok().and_then(Result::ok).filter(|_| life.is_alive()) else {
        return Vec::new();
    };
    world.history.count("import: exported before");
    let items = page.items.into_iter().filter(|item| world.keys().contains(&item.key));
    let lines = items.filter_map(|item| {
        let outline = item.outline?;
        let (content_type, expires_at_ms) = (outline.content_type, outline.expires_at_ms);
        let content = Content::Value { bytes: outline.value?, content_type, expires_at_ms };
        Some(Exported {
            key: item.key,
            version: outline.version,
            written: outline.written,
            content,
        })
    });
    lines.collect()
}

/// Imports one line. Returns `None` if the node died before it replied.
pub(crate) async fn import(
    world: &World,
    at: usize,
    line: ImportLine,
    restamp: Option<NewWrites>,
) -> Option<Result<LineResult, Told>> {
    let (node, life) = world.places[at].node()?;
    let (tell, told) = oneshot::channel();
    // An administrator may move the clocks, which `hybrid_clocks` would report.
    let is_admin = world.clocks.is_none();
    let work = async move {
        let became = Mutex::new(None);
        let lines = stream::iter([Ok::<_, ()>(line)]);
        let new_writes = restamp.unwrap_or(NewWrites::Quorum);
        let options =
            Options { restamp: restamp.is_some(), new_writes, is_admin, attempt: ATTEMPT };
        let ended = node.import(lines, options, |_, result| *became.lock() = Some(result)).await;
        let answer = match (ended, became.into_inner()) {
            (Ok(()), Some(became)) => Ok(became),
            // The failure describes the last attempt only. An earlier attempt may have stored the
            // line.
            (Err(ImportError::Line { mut failure, .. }), _) => {
                failure.outcome = Some(Outcome::Unknown);
                Err(Told::Failed(failure))
            }
            _ => Err(Told::Stuck),
        };
        drop(tell.send(answer));
    };
    life.spawn(work.boxed());
    match timeout(ENDS_WITHIN, told).await {
        Err(_) if life.was_suspended() => None,
        Err(_) => Some(Err(Told::Stuck)),
        Ok(answer) => answer.ok().filter(|_| life.is_alive()),
    }
}

/// Imports a record with its own version.
pub(crate) async fn import_as_it_was(world: &World, at: usize, line: &Exported) {
    let Exported { key, version, written, content } = line.clone();
    world.trace.note(format_args!(
        "client {CLIENT} imports {key:?} {version:?} at {}",
        world.places[at].socket
    ));
    world.witness.may_be_taken_back(&key, version);
    let entry = ImportEntry::Exact { version, written, content };
    let answer = import(world, at, ImportLine { number: 1, key: key.clone(), entry }, None).await;
    world.trace.note(format_args!("client {CLIENT} imported {key:?} {version:?}: {answer:?}"));
    let word = match answer {
        None => "died",
        Some(Err(Told::Stuck)) => {
            return world.broken.lock().push(format!("an import of {key:?} never ended"));
        }
        Some(Err(_)) => "not written",
        Some(Ok(became)) => {
            if let Some(wrong) = is_wrong(world, &key, version, became) {
                world.broken.lock().push(format!("{wrong}: {became:?}, {key:?} {version:?}"));
            }
            match became {
                LineResult::Stored | LineResult::Replaced => "stored",
                LineResult::Unchanged => "unchanged",
                LineResult::Older(_) => "older",
                LineResult::Expired => "expired",
                LineResult::Refused(_) => "refused",
            }
        }
    };
    world.history.count(&format!("import: {word}"));
}

/// Compares the result of an import with the disks, and returns the violation if they differ.
fn is_wrong(
    world: &World,
    key: &Key,
    version: Version,
    became: LineResult,
) -> Option<&'static str> {
    if world.changes() || world.wiped().is_some() {
        // This check does not know which disks count there.
        return None;
    }
    match became {
        LineResult::Stored | LineResult::Replaced | LineResult::Unchanged => {
            let missing = world.disks_with(key, version) < majority(world.replicas(key));
            missing.then_some("an imported record is on too few disks")
        }
        LineResult::Older(_) => {
            let newer = Version { rmw: version.rmw + 1, ..version };
            let purged = world.floor(key) >= version;
            // A conditional write may be newer by time, though its version is smaller.
            let conditional = world.copies(key).into_iter().flatten().any(|there| there.rmw > 0);
            (!purged && !conditional && world.disks_with(key, newer) == 0)
                .then_some("an import was told of a newer record that is nowhere")
        }
        LineResult::Expired | LineResult::Refused(_) => None,
    }
}

/// Imports a line as a new write: without a version, or restamped.
async fn import_as_new(
    world: &World,
    at: usize,
    restamped: Option<&Exported>,
    key: &Key,
    text: String,
) {
    let (key, entry) = match restamped.cloned() {
        Some(Exported { key, version, written, .. }) => {
            let content = Content::Value {
                bytes: text.clone().into(),
                content_type: None,
                expires_at_ms: None,
            };
            (key, ImportEntry::Exact { version, written, content })
        }
        None => (
            key.clone(),
            ImportEntry::New { content: NewContent::value(text.clone()), expires_at_ms: None },
        ),
    };
    let line = ImportLine { number: 1, key: key.clone(), entry };
    // A restamped line is written as `a3 restore --overwrite` does.
    let level = if restamped.is_some() { Level::Linearizable } else { Level::Quorum };
    let request = Request::plain(key, level, Ask::Put(text));
    let import = async {
        match import(world, at, line, restamped.map(|_| NewWrites::Linearizable)).await {
            None => Told::Died,
            // A later attempt may find the record of an earlier one, or a newer one.
            Some(Ok(
                LineResult::Stored
                | LineResult::Replaced
                | LineResult::Unchanged
                | LineResult::Older(_),
            )) => Told::Imported,
            Some(Ok(_)) => Told::Stuck,
            Some(Err(told)) => told,
        }
    };
    recorded(world, CLIENT, at, request, import).await;
}
