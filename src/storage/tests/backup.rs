//! Backups: taken during writes, and rejected if anything in them is damaged.

use std::path::PathBuf;

use a3_ports::{Backup, BackupError, NodeStateStore, PurgeStore, RecordStore};
use a3_types::{
    Accepted, Announcement, Ballot, Epoch, FeatureLevel, Floor, IdempotencyHistory, InstanceId,
    OpId, Topology,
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
        features: FeatureLevel::SUPPORTED,
    };
    a3_protocol::topology::bootstrap::first_topology(
        &(1..=members).map(founder).collect::<Vec<_>>(),
        cluster(),
    )
}

/// Opens a store and fills it with every kind of row.
pub(super) fn store(dir: &Path, members: u16, rf: u8) -> Arc<SqliteStore> {
    let store = open(dir);
    wait(store.save_topology(Arc::new(topology(members, rf))));

    for n in 0..200 {
        call(&*store, write(&format!("k{n}"), 5, format!("value {n}")));
    }
    call(&*store, write("large", 5, vec![7; 5000]));
    let gone = key("gone");
    let record = record(&gone, 6, Content::Tombstone);
    call(&*store, ReplicaRequest::Write { key: gone, record });
    call(&*store, hint(2, "hinted", 5, vec![1; 3000], true));

    let state = Some(super::record(&key("large"), 5, Content::value(vec![7; 5000])));
    let accepted = Accepted {
        ballot: ballot(7),
        op: OpId(Uuid::nil()),
        record: state,
        recent: IdempotencyHistory::NONE,
    };
    call(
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

pub(super) fn floor(hlc: u64) -> Floor {
    Floor { written: Hlc(hlc), version: version(hlc), ballot: Ballot::highest_at(Hlc(hlc)) }
}

/// Reads the whole backup, and checks its length and checksum.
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

/// A backup saved in a temporary directory, with options for restoring it there.
pub(super) struct BackupFile {
    pub(super) dir: tempfile::TempDir,
    pub(super) options: RestoreOptions,
}

impl BackupFile {
    pub(super) fn new(bytes: &[u8]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("n1.db");
        std::fs::write(&file, bytes).unwrap();
        let data_dir = dir.path().join("data");
        let options = RestoreOptions {
            file,
            data_dir,
            node: NodeNum(1),
            mesh_address: "127.0.0.1:50059".into(),
            http_address: "127.0.0.1:8009".into(),
            now_ms: 0,
            features_max: None,
            has_ca: false,
        };
        Self { dir, options }
    }

    pub(super) fn restore(&self) -> Result<RestoreSummary, RestoreError> {
        restore(&self.options, &TestEntropy)
    }

    /// Checks that the restore fails and leaves nothing behind. Returns the error message.
    fn restore_error(&self) -> String {
        let error = self.restore().unwrap_err().to_string();
        let leftovers: Vec<_> = files(&self.options.data_dir);
        assert!(leftovers.iter().all(|name| name == "lock"), "{error}: {leftovers:?}");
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
                call_all(
                    &*store,
                    vec![write("left", n, n.to_string()), write("right", n, n.to_string())],
                );
                n += 1;
            }
        });

        eventually("some writes are stored", || value_of(call(&*store, read("left"))).is_some());
        let backups: Vec<_> =
            (0..3).map(|_| wait_for(RecordStore::backup(&*store)).map(bytes_of)).collect();
        stop.store(true, std::sync::atomic::Ordering::Relaxed);
        backups.into_iter().map(Result::unwrap).collect::<Vec<_>>()
    });

    assert!(files(dir.path()).iter().all(|name| !name.starts_with("backup")));
    for bytes in bytes {
        let backup_file = BackupFile::new(&bytes);
        let restored = backup_file.restore().unwrap();
        assert_eq!(
            (restored.about.node, restored.about.cluster, restored.about.epoch),
            (NodeNum(1), cluster(), Epoch(1))
        );

        let copy = open(&backup_file.options.data_dir);
        let lookup = |text| value_of(call(&*copy, read(text))).unwrap();
        assert_eq!(lookup("left"), lookup("right"));
        assert_eq!((lookup("k7"), lookup("large")), ("value 7".into(), vec![7; 5000].into()));
    }
}

/// Flips a bit in every copy of the text: pages may still contain rows that were moved elsewhere.
fn flip(bytes: &mut [u8], text: &[u8], at: usize) {
    let offsets: Vec<usize> =
        (0..bytes.len()).filter(|offset| bytes[*offset..].starts_with(text)).collect();
    assert!(!offsets.is_empty());
    for offset in offsets {
        bytes[offset + at] ^= 1;
    }
}

#[test]
fn damaged_backups_are_rejected_with_the_reason() {
    let dir = tempfile::tempdir().unwrap();
    let store = store(dir.path(), 3, 3);
    let good = backup_of(&store);
    let error_after = |change: &dyn Fn(&mut Vec<u8>)| {
        let mut bytes = good.clone();
        change(&mut bytes);
        BackupFile::new(&bytes).restore_error()
    };

    let flipped = error_after(&|bytes| flip(bytes, b"value 77", 0));
    assert!(flipped.contains("k77"), "{flipped}");
    assert!(flipped.contains("checksum"), "{flipped}");

    let hint = error_after(&|bytes| flip(bytes, &[1; 3000], 9));
    assert!(hint.contains("hint for hinted"), "{hint}");

    let page = error_after(&|bytes| bytes[4096 * 3 + 3] ^= 0x55);
    assert!(page.contains("not a valid backup"), "{page}");

    for len in [0, 50, 4096, good.len() - 4096] {
        let cut = error_after(&|bytes| bytes.truncate(len));
        assert!(cut.contains("not a valid backup"), "{len}: {cut}");
    }

    let newer = error_after(&|bytes| bytes[63] += 1);
    assert!(newer.contains("newer release"), "{newer}");

    let text = error_after(&|bytes| {
        *bytes = b"no database at all, but long enough for a header of a hundred bytes".repeat(4)
    });
    assert!(text.contains("header"), "{text}");
    assert!(!text.contains("a3 import"), "{text}");

    let export = error_after(&|bytes| *bytes = br#"{"key":"a","value":"1"}"#.to_vec());
    assert!(export.contains("`a3 import`"), "{export}");

    let description = error_after(&|bytes| flip(bytes, b"taken_ms", 11));
    assert!(description.contains("the backup metadata is damaged"), "{description}");

    store.close();
    let live = BackupFile::new(&std::fs::read(dir.path().join("a3.db")).unwrap()).restore_error();
    assert!(live.contains("no backup metadata"), "{live}");

    let mut other = BackupFile::new(&good);
    other.options.node = NodeNum(2);
    assert!(other.restore_error().contains("of n1"), "{}", other.restore_error());
}

#[test]
fn only_one_backup_runs_and_an_abandoned_one_is_cancelled() {
    let dir = tempfile::tempdir().unwrap();
    let store = store(dir.path(), 1, 1);
    for n in 0..40 {
        call(&*store, write(&format!("filler {n}"), 5, vec![9; 60_000]));
    }

    let first = wait_for(RecordStore::backup(&*store)).unwrap();
    assert_eq!(
        wait_for(RecordStore::backup(&*store)).err().unwrap(),
        BackupError::Busy,
        "another backup is being sent"
    );

    drop(first);
    let try_backup = || match wait_for(RecordStore::backup(&*store)) {
        Ok(backup) => Some(backup),
        Err(BackupError::Busy) => None,
        Err(other) => panic!("{other}"),
    };
    eventually("another backup can start", || try_backup().is_some());

    drop(RecordStore::backup(&*store));
    eventually("a backup can start after an abandoned one", || try_backup().is_some());

    // The store closes while a backup is sent.
    let mut sent = None;
    eventually("a third backup can start", || {
        sent = try_backup();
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
    let leftovers: [PathBuf; 2] =
        ["backup.tmp", "backup.tmp-journal"].map(|name| dir.path().join(name));
    for path in &leftovers {
        std::fs::write(path, "half of one").unwrap();
    }

    let store = open(dir.path());
    assert!(leftovers.iter().all(|path| !path.exists()), "startup deletes leftover files");

    let error = wait_for(RecordStore::backup(&*store)).err().unwrap();
    assert!(matches!(&error, BackupError::Damaged(reason) if reason.contains("k77")), "{error}");
    assert!(leftovers.iter().all(|path| !path.exists()));
}

#[test]
fn backup_is_exported_without_a_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let store = store(dir.path(), 3, 3);
    let binary = Key::new(vec![0xff, 0xfe]).unwrap();
    let content = Content::Value {
        bytes: vec![0x80].into(),
        content_type: Some(a3_types::ContentType::new(b"image/png".to_vec()).unwrap()),
        expires_at_ms: Some(99),
    };
    call(
        &*store,
        ReplicaRequest::Write { key: binary.clone(), record: record(&binary, 5, content) },
    );
    let backup_file = BackupFile::new(&backup_of(&store));

    let mut out = Vec::new();
    let about = export(&backup_file.options.file, &mut out).unwrap();
    assert_eq!(about.rows.records, 203);
    assert_eq!(files(backup_file.dir.path()), ["n1.db"], "the export creates no other file");

    let lines: Vec<serde_json::Value> = out
        .split(|b| *b == b'\n')
        .filter(|l| !l.is_empty())
        .map(|l| serde_json::from_slice(l).unwrap())
        .collect();
    assert_eq!(lines.len(), 205);
    let end = &lines[204]["end"];
    assert_eq!([&end["records"], &end["tombstones"], &end["hints"]], [203, 1, 1]);

    // A hint is an acknowledged write that may not be in any other backup.
    let hinted = base64::Engine::encode(&base64::prelude::BASE64_STANDARD, [1; 3000]);
    assert_eq!(
        (&lines[203]["key"], &lines[203]["value_base64"]),
        (&"hinted".into(), &hinted.into())
    );

    let lookup = |key: &str| lines.iter().find(|line| line["key"] == key).unwrap();
    assert_eq!(
        (&lookup("k7")["value"], &lookup("k7")["version"]),
        (&"value 7".into(), &version(5).to_string().into())
    );
    assert_eq!(
        (&lookup("gone")["deleted"], &lookup("gone")["value"]),
        (&true.into(), &serde_json::Value::Null)
    );

    let binary = lines.iter().find(|line| line["key_base64"] == "//4=").unwrap();
    assert_eq!(
        (&binary["value_base64"], &binary["content_type"]),
        (&"gA==".into(), &"image/png".into())
    );
    assert_eq!(
        (&binary["expires_at_ms"], &binary["written"]),
        (&99.into(), &"0000000000000005".into())
    );

    let bytes = std::fs::read(&backup_file.options.file).unwrap();
    for (text, found) in
        [(&b"value 77"[..], "k77"), (&[1; 3000], "invalid hint for hinted: checksum")]
    {
        let mut bytes = bytes.clone();
        flip(&mut bytes, text, 0);
        std::fs::write(&backup_file.options.file, bytes).unwrap();

        let mut out = Vec::new();
        let error = export(&backup_file.options.file, &mut out).unwrap_err().to_string();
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
