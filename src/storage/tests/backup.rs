//! Backups: taken during writes, and rejected if anything in them is damaged.

use std::path::PathBuf;

use a3_ports::{Backup, BackupError, NodeStateStore, PurgeStore, RecordStore};
use a3_types::{
    Accepted, Announcement, Ballot, Epoch, Features, Floor, IdempotencyHistory, InstanceId, OpId,
    Topology,
};
use ring::digest::{SHA256, digest};

use super::damage::wait_for;
use super::rare::{eventually, wait};
use super::register::ballot;
use super::*;

fn topology(members: u16, rf: u8) -> Topology {
    let founder = |n: u16| Announcement {
        node: NodeNum(n),
        instance: InstanceId(Uuid::from_u128(n.into())),
        zone: None,
        weight: 1,
        mesh_address: format!("127.0.0.1:{}", 50050 + n),
        http_address: format!("127.0.0.1:{}", 8000 + n),
        cluster_size: members,
        rf,
        features: Features::SUPPORTED,
    };
    a3_protocol::topology::bootstrap::first_topology(
        &(1..=members).map(founder).collect::<Vec<_>>(),
        cluster(),
    )
}

/// A store with some of everything.
pub(super) fn store(dir: &Path, members: u16, rf: u8) -> Arc<SqliteStore> {
    let store = open(dir);
    wait(store.save_topology(Arc::new(topology(members, rf))));
    for n in 0..200 {
        ask(&*store, write(&format!("k{n}"), 5, format!("value {n}")));
    }
    ask(&*store, write("large", 5, vec![7; 5000]));
    let gone = key("gone");
    let record = record(&gone, 6, Content::Tombstone);
    ask(&*store, ReplicaRequest::Write { key: gone, record });
    ask(&*store, hint(2, "hinted", 5, vec![1; 3000], true));
    let state = Some(super::record(&key("large"), 5, Content::value(vec![7; 5000])));
    let accepted = Accepted {
        ballot: ballot(7),
        op: OpId(Uuid::nil()),
        record: state,
        recent: IdempotencyHistory::NONE,
    };
    ask(
        &*store,
        ReplicaRequest::Accept {
            key: key("large"),
            accepted: Box::new(accepted),
            next: Ballot::default(),
        },
    );
    wait(store.raise_floors(vec![(slot("k0"), floor(3))]));
    wait(store.reserve_clock(Hlc::from_ms(77)));
    store
}

pub(super) fn slot(text: &str) -> a3_types::Slot {
    key(text).token(seed()).slot()
}

pub(super) fn floor(g: u64) -> Floor {
    Floor { written: Hlc(g), version: version(g), ballot: Ballot::sealing(Hlc(g)) }
}

/// Returns the whole backup, after a check of its length and checksum.
pub(super) fn bytes_of(backup: Backup) -> Vec<u8> {
    let Backup { bytes, sha256, mut chunks, .. } = backup;
    let mut all = Vec::new();
    while let Some(chunk) = chunks.blocking_recv() {
        all.extend_from_slice(&chunk.unwrap());
    }
    assert_eq!(all.len() as u64, bytes);
    assert_eq!(digest(&SHA256, &all).as_ref(), sha256);
    all
}

pub(super) fn backup_of(store: &SqliteStore) -> Vec<u8> {
    bytes_of(wait_for(RecordStore::backup(store)).unwrap())
}

pub(super) struct Kept {
    pub(super) dir: tempfile::TempDir,
    pub(super) options: RestoreOptions,
}

impl Kept {
    pub(super) fn new(bytes: &[u8]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("n1.db");
        std::fs::write(&file, bytes).unwrap();
        let (mesh_address, http_address) = ("127.0.0.1:50059".into(), "127.0.0.1:8009".into());
        let data_dir = dir.path().join("data");
        let options = RestoreOptions {
            file,
            data_dir,
            node: NodeNum(1),
            mesh_address,
            http_address,
            now_ms: 0,
            features_max: None,
        };
        Self { dir, options }
    }

    pub(super) fn restore(&self) -> Result<Restored, RestoreError> {
        restore(&self.options, &Distinct)
    }

    fn refused(&self) -> String {
        let error = self.restore().unwrap_err().to_string();
        let left: Vec<_> = files(&self.options.data_dir);
        assert!(left.iter().all(|name| name == "lock"), "{error}: {left:?}");
        error
    }
}

pub(super) fn files(dir: &Path) -> Vec<String> {
    let names = std::fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().file_name().to_string_lossy().into_owned());
    let mut names: Vec<String> = names.collect();
    names.sort();
    names
}

#[test]
fn backup_during_writes_is_a_consistent_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let store = store(dir.path(), 1, 1);
    let stop = std::sync::atomic::AtomicBool::new(false);
    let bytes = std::thread::scope(|scope| {
        // Two keys that are always written in one batch, and so in one transaction.
        scope.spawn(|| {
            let mut n = 10;
            while !stop.load(std::sync::atomic::Ordering::Relaxed) {
                ask_all(
                    &*store,
                    vec![write("left", n, n.to_string()), write("right", n, n.to_string())],
                );
                n += 1;
            }
        });
        eventually("some writes are stored", || value_of(ask(&*store, read("left"))).is_some());
        let taken: Vec<_> =
            (0..3).map(|_| wait_for(RecordStore::backup(&*store)).map(bytes_of)).collect();
        stop.store(true, std::sync::atomic::Ordering::Relaxed);
        taken.into_iter().map(Result::unwrap).collect::<Vec<_>>()
    });
    assert!(files(dir.path()).iter().all(|name| !name.starts_with("backup")));
    for bytes in bytes {
        let kept = Kept::new(&bytes);
        let restored = kept.restore().unwrap();
        assert_eq!(
            (restored.about.node, restored.about.cluster, restored.about.epoch),
            (NodeNum(1), cluster(), Epoch(1))
        );
        let copy = open(&kept.options.data_dir);
        let of = |text| value_of(ask(&*copy, read(text))).unwrap();
        assert_eq!(of("left"), of("right"));
        assert_eq!((of("k7"), of("large")), ("value 7".into(), vec![7; 5000].into()));
    }
}

/// Flips a bit in every copy of the text: pages may still contain rows that were moved elsewhere.
fn flip(bytes: &mut [u8], text: &[u8], at: usize) {
    let places: Vec<usize> =
        (0..bytes.len()).filter(|place| bytes[*place..].starts_with(text)).collect();
    assert!(!places.is_empty());
    places.into_iter().for_each(|place| bytes[place + at] ^= 1);
}

#[test]
fn damaged_backups_are_rejected_with_the_reason() {
    let dir = tempfile::tempdir().unwrap();
    let store = store(dir.path(), 3, 3);
    let good = backup_of(&store);
    let with = |change: &dyn Fn(&mut Vec<u8>)| {
        let mut bytes = good.clone();
        change(&mut bytes);
        Kept::new(&bytes).refused()
    };
    let flipped = with(&|bytes| flip(bytes, b"value 77", 0));
    assert!(flipped.contains("k77") && flipped.contains("checksum"), "{flipped}");
    let hint = with(&|bytes| flip(bytes, &[1; 3000], 9));
    assert!(hint.contains("hint for hinted"), "{hint}");
    let page = with(&|bytes| bytes[4096 * 3 + 3] ^= 0x55);
    assert!(page.contains("not a valid backup"), "{page}");
    for len in [0, 50, 4096, good.len() - 4096] {
        let cut = with(&|bytes| bytes.truncate(len));
        assert!(cut.contains("not a valid backup"), "{len}: {cut}");
    }
    let newer = with(&|bytes| bytes[63] += 1);
    assert!(newer.contains("newer program"), "{newer}");
    let text = with(&|bytes| {
        *bytes = b"no database at all, but long enough for a header of a hundred bytes".repeat(4)
    });
    assert!(text.contains("header"), "{text}");
    let description = with(&|bytes| flip(bytes, b"taken_ms", 11));
    assert!(description.contains("its description is damaged"), "{description}");
    store.close();
    let live = Kept::new(&std::fs::read(dir.path().join("a3.db")).unwrap()).refused();
    assert!(live.contains("no description of a backup"), "{live}");
    let mut other = Kept::new(&good);
    other.options.node = NodeNum(2);
    assert!(other.refused().contains("of n1"), "{}", other.refused());
}

#[test]
fn only_one_backup_runs_and_an_abandoned_one_is_cancelled() {
    let dir = tempfile::tempdir().unwrap();
    let store = store(dir.path(), 1, 1);
    for n in 0..40 {
        ask(&*store, write(&format!("filler {n}"), 5, vec![9; 60_000]));
    }
    let first = wait_for(RecordStore::backup(&*store)).unwrap();
    assert_eq!(
        wait_for(RecordStore::backup(&*store)).err().unwrap(),
        BackupError::Busy,
        "another backup is being sent"
    );
    drop(first);
    let again = || match wait_for(RecordStore::backup(&*store)) {
        Ok(backup) => Some(backup),
        Err(BackupError::Busy) => None,
        Err(other) => panic!("{other}"),
    };
    eventually("another backup can start", || again().is_some());
    drop(RecordStore::backup(&*store));
    eventually("a backup can start after an abandoned one", || again().is_some());
    // The store closes while a backup is sent.
    let mut sent = None;
    eventually("a third backup can start", || {
        sent = again();
        sent.is_some()
    });
    store.close();
    assert!(matches!(wait_for(RecordStore::backup(&*store)), Err(BackupError::NotReady(_))));
    assert_eq!(bytes_of(sent.unwrap()).len() % 4096, 0, "a started backup is complete");
}

#[test]
fn damaged_store_refuses_a_backup_and_deletes_old_parts() {
    let dir = tempfile::tempdir().unwrap();
    let store = store(dir.path(), 1, 1);
    store.close();
    drop(store);
    let file = dir.path().join("a3.db");
    let mut bytes = std::fs::read(&file).unwrap();
    flip(&mut bytes, b"value 77", 0);
    std::fs::write(&file, bytes).unwrap();
    let left: [PathBuf; 2] = ["backup.tmp", "backup.tmp-journal"].map(|name| dir.path().join(name));
    left.iter().for_each(|path| std::fs::write(path, "half of one").unwrap());
    let store = open(dir.path());
    assert!(left.iter().all(|path| !path.exists()), "the start deletes old parts");
    let refused = wait_for(RecordStore::backup(&*store)).err().unwrap();
    assert!(matches!(&refused, BackupError::Damaged(what) if what.contains("k77")), "{refused}");
    assert!(left.iter().all(|path| !path.exists()));
}

#[test]
fn backup_is_exported_without_a_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let store = store(dir.path(), 3, 3);
    let odd = Key::new(vec![0xff, 0xfe]).unwrap();
    let content = Content::Value {
        bytes: vec![0x80].into(),
        content_type: Some(a3_types::ContentType::new(b"image/png".to_vec()).unwrap()),
        expires_at_ms: Some(99),
    };
    ask(&*store, ReplicaRequest::Write { key: odd.clone(), record: record(&odd, 5, content) });
    let kept = Kept::new(&backup_of(&store));
    let mut out = Vec::new();
    let about = export(&kept.options.file, &mut out).unwrap();
    assert_eq!(about.rows.records, 203);
    assert_eq!(files(kept.dir.path()), ["n1.db"], "the export creates no other file");
    let lines: Vec<serde_json::Value> = out
        .split(|b| *b == b'\n')
        .filter(|l| !l.is_empty())
        .map(|l| serde_json::from_slice(l).unwrap())
        .collect();
    assert_eq!(lines.len(), 205);
    let end = &lines[204]["end"];
    assert_eq!([&end["records"], &end["tombstones"], &end["hints"]], [203, 1, 1]);
    // A write that this node stored for another one: acknowledged, and perhaps in no other backup.
    let hinted = base64::Engine::encode(&base64::prelude::BASE64_STANDARD, [1; 3000]);
    assert_eq!(
        (&lines[203]["key"], &lines[203]["value_base64"]),
        (&"hinted".into(), &hinted.into())
    );
    let of = |key: &str| lines.iter().find(|line| line["key"] == key).unwrap();
    assert_eq!(
        (&of("k7")["value"], &of("k7")["version"]),
        (&"value 7".into(), &version(5).to_string().into())
    );
    assert_eq!(
        (&of("gone")["deleted"], &of("gone")["value"]),
        (&true.into(), &serde_json::Value::Null)
    );
    let odd = lines.iter().find(|line| line["key_base64"] == "//4=").unwrap();
    assert_eq!((&odd["value_base64"], &odd["content_type"]), (&"gA==".into(), &"image/png".into()));
    assert_eq!((&odd["expires_at_ms"], &odd["written"]), (&99.into(), &"0000000000000005".into()));
    let bytes = std::fs::read(&kept.options.file).unwrap();
    for (text, found) in [(&b"value 77"[..], "k77"), (&[1; 3000], "a hint for hinted: checksum")] {
        let mut bytes = bytes.clone();
        flip(&mut bytes, text, 0);
        std::fs::write(&kept.options.file, bytes).unwrap();
        let mut out = Vec::new();
        let error = export(&kept.options.file, &mut out).unwrap_err().to_string();
        assert!(error.contains(found), "{error}");
        assert!(!String::from_utf8(out).unwrap().contains("\"end\""));
    }
}

#[test]
fn next_backup_can_start_with_the_last_byte_of_the_previous_one() {
    let dir = tempfile::tempdir().unwrap();
    let store = store(dir.path(), 1, 1);
    for _ in 0..10 {
        let mut backup = wait_for(RecordStore::backup(&*store)).unwrap();
        // An HTTP client counts the bytes, and does not wait for the end of the channel.
        while backup.bytes > 0 {
            backup.bytes -= backup.chunks.blocking_recv().unwrap().unwrap().len() as u64;
        }
    }
}
