//! A client that occasionally exports all keys and imports individual lines.
//!
//! - Versioned lines come from any earlier export, so they may predate writes, deletes and purges.
//!   Some are sent twice. Each must either be stored unchanged or have no effect.
//! - A majority usually has such a line already, in which case the import sends nothing. The client
//!   therefore also imports *foreign* lines, with versions that no disk has, under a separate key.
//! - Unversioned and restamped lines are new writes. Each has a unique value, so the checks for
//!   plain writes apply to them too.

use std::sync::Arc;
use std::time::Duration;

use a3_node::kv::import::{
    ImportEntry, ImportError, ImportLine, LINE_TIMEOUT, LineResult, Options, WriteMode,
};
use a3_node::kv::request::{NewContent, Outcome};
use a3_node::listing::ListRequest;
use a3_ports::{Clock, Entropy, Spawn};
use a3_types::{Content, Hlc, Key, Level, Version, WriterId, majority};
use bytes::Bytes;
use futures_util::{FutureExt, stream};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use crate::clients::record_operation;
use crate::history::{Action, Request, Response};
use crate::runtime::SimRng;
use crate::world::World;

/// The timeout for one attempt to write a line, or to read one page of an export.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);
/// An import that takes longer than this is considered stuck. A line may wait for the clock to be
/// saved, and then as long again for a quorum.
const IMPORT_TIMEOUT: Duration =
    LINE_TIMEOUT.saturating_mul(2).saturating_add(Duration::from_secs(2));
/// Identifies this client in the history.
const CLIENT: usize = 93;
/// Each run picks one of these ages for its foreign lines. Only recent lines produce hints.
const FOREIGN_AGES_MS: [u64; 2] = [0, 60_000];

pub(crate) fn is_enabled(seed: u64) -> bool {
    SimRng::new(seed, 46).below(8) == 0
}

/// A line of an export.
#[derive(Clone, Debug)]
pub(crate) struct ExportLine {
    pub(crate) key: Key,
    pub(crate) version: Version,
    pub(crate) written: Hlc,
    pub(crate) content: Content,
}

/// Exports and imports until the storm ends.
pub(crate) async fn client(world: Arc<World>, deadline: Instant) {
    let random = SimRng::new(world.seed, 47);
    let mut exported: Vec<ExportLine> = Vec::new();
    let mut count = 0;
    let foreign_age_ms = *random.pick(&FOREIGN_AGES_MS);

    while Instant::now() < deadline {
        sleep(Duration::from_millis(random.between(50, 1_000))).await;
        let index = random.below(world.machines.len() as u64) as usize;
        match random.below(6) {
            0 => exported.extend(export(&world, index).await),
            1 | 2 if !exported.is_empty() => {
                let line = random.pick(&exported).clone();
                for _ in 0..random.between(1, 2) {
                    import_with_version(&world, index, &line).await;
                }
            }
            3 | 4 => {
                count += 1;
                let written = Hlc::from_ms(world.machines[index].clock.wall_ms() - foreign_age_ms);
                import_with_version(&world, index, &foreign_line(written, count)).await;
            }
            _ => {
                count += 1;
                let restamped =
                    (!exported.is_empty() && random.below(2) == 0).then(|| random.pick(&exported));
                import_as_new(
                    &world,
                    index,
                    restamped,
                    random.pick(world.keys()),
                    format!("m{count}"),
                )
                .await;
            }
        }
    }
}

/// Makes up a line exported by another cluster. Each `count` yields a distinct version and value.
fn foreign_line(written: Hlc, count: u32) -> ExportLine {
    ExportLine {
        key: Key::new("foreign").unwrap(),
        version: Version::plain(written, WriterId(u32::MAX - count)),
        written,
        content: Content::value(format!("f{count}")),
    }
}

/// Exports the clients' keys as a single page. Returns no lines if the export fails.
async fn export(world: &World, index: usize) -> Vec<ExportLine> {
    let Some((node, process)) = world.machines[index].node() else { return Vec::new() };
    let request = ListRequest {
        prefix: Bytes::new(),
        delimiter: Bytes::new(),
        range: a3_types::KeyRange::default(),
        limit: 100,
        values: true,
        partial: false,
        level: Level::Quorum,
    };

    let result =
        timeout(IMPORT_TIMEOUT, node.list(request, Instant::now() + ATTEMPT_TIMEOUT)).await;
    let page = match result {
        Ok(Ok(page)) if process.is_alive() => page,
        _ => return Vec::new(),
    };
    world.history.count("import: export succeeded");

    let items = page.items.into_iter().filter(|item| world.keys().contains(&item.key));
    let lines = items.filter_map(|item| {
        let outline = item.outline?;
        let content = Content::Value {
            bytes: outline.value?,
            content_type: outline.content_type,
            expires_at_ms: outline.expires_at_ms,
        };
        Some(ExportLine {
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
    index: usize,
    line: ImportLine,
    restamp: Option<WriteMode>,
) -> Option<Result<LineResult, Response>> {
    let (node, process) = world.machines[index].node()?;
    let (sender, receiver) = oneshot::channel();
    // An administrator's import may advance the clocks, which `hybrid_clocks` would flag.
    let is_admin = world.clocks.is_none();

    let stuck_after = IMPORT_TIMEOUT + node.request_allowance(&line.key, Level::Linearizable, 0);
    let work = async move {
        let line_result = Mutex::new(None);
        let lines = stream::iter([Ok::<_, ()>(line)]);
        let new_writes = restamp.unwrap_or(WriteMode::Quorum);
        let options =
            Options { restamp: restamp.is_some(), new_writes, is_admin, attempt: ATTEMPT_TIMEOUT };
        let status =
            node.import(lines, options, |_, result| *line_result.lock() = Some(result)).await;

        let result = match (status, line_result.into_inner()) {
            (Ok(()), Some(line_result)) => Ok(line_result),
            // The failure describes the last attempt only. An earlier attempt may have stored the
            // line.
            (Err(ImportError::Line { mut failure, .. }), _) => {
                failure.outcome = Some(Outcome::Unknown);
                Err(Response::Failed(failure))
            }
            _ => Err(Response::Stuck),
        };
        drop(sender.send(result));
    };
    process.spawn(work.boxed());

    match timeout(stuck_after, receiver).await {
        Err(_) if process.was_suspended() => None,
        Err(_) => Some(Err(Response::Stuck)),
        Ok(result) if process.is_alive() => result.ok(),
        Ok(_) => None,
    }
}

/// Imports a record with its own version.
pub(crate) async fn import_with_version(world: &World, index: usize, line: &ExportLine) {
    let ExportLine { key, version, written, content } = line.clone();
    world.trace.log(format_args!(
        "client {CLIENT} imports {key:?} {version:?} at {}",
        world.machines[index].socket
    ));

    world.record_log.allow_retraction(&key, version);
    let entry = ImportEntry::Exact { version, written, content };
    let result =
        import(world, index, ImportLine { number: 1, key: key.clone(), entry }, None).await;
    world.trace.log(format_args!("client {CLIENT} imported {key:?} {version:?}: {result:?}"));

    let label = match result {
        None => "died",
        Some(Err(Response::Stuck)) => {
            return world.report(format!("an import of {key:?} never finished"));
        }
        Some(Err(_)) => "not written",
        Some(Ok(line_result)) => {
            if let Some(violation) = find_violation(world, &key, version, line_result) {
                world.report(format!("{violation}: {line_result:?}, {key:?} {version:?}"));
            }
            match line_result {
                LineResult::Stored | LineResult::Replaced => "stored",
                LineResult::Unchanged => "unchanged",
                LineResult::Older(_) => "older",
                LineResult::Expired => "expired",
                LineResult::Refused(_) => "refused",
            }
        }
    };
    world.history.count(&format!("import: {label}"));
}

/// Compares the result of an import with the disks, and returns the violation if they differ.
fn find_violation(
    world: &World,
    key: &Key,
    version: Version,
    line_result: LineResult,
) -> Option<&'static str> {
    if world.changes_topology() || world.wiped().is_some() {
        // In these runs, it is unclear which disks should hold the record.
        return None;
    }

    match line_result {
        LineResult::Stored | LineResult::Replaced | LineResult::Unchanged => {
            let missing = world.disks_with(key, version) < majority(world.replicas(key));
            missing.then_some("an imported record is on too few disks")
        }
        LineResult::Older(_) => {
            let newer = Version { rmw: version.rmw + 1, ..version };
            let purged = world.floor(key) >= version;
            // A conditional write may be newer by time, though its version is smaller.
            let conditional = world.copies(key).into_iter().flatten().any(|stored| stored.rmw > 0);
            (!purged && !conditional && world.disks_with(key, newer) == 0)
                .then_some("an import was skipped for a newer record that no disk holds")
        }
        LineResult::Expired | LineResult::Refused(_) => None,
    }
}

/// Imports a line as a new write: without a version, or restamped.
async fn import_as_new(
    world: &World,
    index: usize,
    restamped: Option<&ExportLine>,
    key: &Key,
    text: String,
) {
    let (key, entry) = match restamped.cloned() {
        Some(ExportLine { key, version, written, .. }) => {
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
    let request = Request::plain(key, level, Action::Put(text));

    let import = async {
        match import(world, index, line, restamped.map(|_| WriteMode::Linearizable)).await {
            None => Response::Died,
            // A later attempt may find the record of an earlier one, or a newer one.
            Some(Ok(
                LineResult::Stored
                | LineResult::Replaced
                | LineResult::Unchanged
                | LineResult::Older(_),
            )) => Response::Imported,
            Some(Ok(_)) => Response::Stuck,
            Some(Err(response)) => response,
        }
    };
    record_operation(world, CLIENT, index, request, import).await;
}
