//! Writes and reads the files of a cluster backup. A part may hold 150 MB, so none is ever kept in
//! memory as a whole.

use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, Seek as _};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Frame;
use ring::digest::{Context, SHA256};
use serde::{Deserialize, Serialize};

use super::{safe_file_name, to_hex};
use crate::toolkit::CliError;
use crate::toolkit::client::RequestBody;
use crate::toolkit::output::part_file::PartFile;

const CHUNK_BYTES: usize = 256 * 1024;

/// A file's entry in the manifest.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct StoredFile {
    pub(super) file: String,
    pub(super) bytes: u64,
    sha256: String,
}

/// A file that is being written. It is deleted unless it is finished.
pub(super) struct NewFile {
    part: PartFile,
    name: String,
    bytes: u64,
    checksum: Context,
}

impl NewFile {
    pub(super) fn create(dir: &Path, name: String) -> Result<Self, CliError> {
        let part = PartFile::create(&dir.join(&name))?;
        Ok(Self { part, name, bytes: 0, checksum: Context::new(&SHA256) })
    }

    pub(super) fn write(&mut self, bytes: &[u8]) -> Result<(), CliError> {
        self.bytes += bytes.len() as u64;
        self.checksum.update(bytes);
        self.part.write(bytes)
    }

    pub(super) fn finish(mut self) -> Result<StoredFile, CliError> {
        self.part.finish()?;
        let sha256 = to_hex(self.checksum.finish().as_ref());
        Ok(StoredFile { file: self.name, bytes: self.bytes, sha256 })
    }
}

pub(super) struct Line {
    pub(super) text: Vec<u8>,
    pub(super) position: Range<u64>,
}

/// An open file whose size and checksum match the manifest.
pub(super) struct VerifiedFile {
    path: PathBuf,
    file: Arc<File>,
    /// Includes a last line without a newline.
    pub(super) line_count: u64,
}

impl VerifiedFile {
    /// Reads the whole file once, to verify it.
    pub(super) fn open(dir: &Path, stored: &StoredFile) -> Result<Self, CliError> {
        let name = safe_file_name(&stored.file)
            .ok_or_else(|| CliError::for_path(dir, "the manifest is damaged"))?;
        let path = dir.join(name);
        let read_error = |error: io::Error| CliError::for_path(&path, error);

        if fs::metadata(&path).map_err(read_error)?.len() != stored.bytes {
            let reason = "the file is corrupt: its size does not match the manifest";
            return Err(CliError::for_path(&path, reason));
        }

        let file = File::open(&path).map_err(read_error)?;
        let (sha256, line_count) = checksum_and_line_count(&file).map_err(read_error)?;
        if sha256 != stored.sha256 {
            let reason = "the file is corrupt: its SHA-256 does not match the manifest";
            return Err(CliError::for_path(&path, reason));
        }
        Ok(Self { path, file: Arc::new(file), line_count })
    }

    /// Returns a reader at the start of the file. Only one may be in use at a time.
    pub(super) fn reader(&self) -> Result<BufReader<&File>, CliError> {
        let mut file = &*self.file;
        file.rewind().map_err(|error| CliError::for_path(&self.path, error))?;
        Ok(BufReader::with_capacity(CHUNK_BYTES, file))
    }

    pub(super) fn lines(&self) -> Result<impl Iterator<Item = Result<Line, CliError>>, CliError> {
        let mut reader = self.reader()?;
        let mut end = 0;

        Ok(std::iter::from_fn(move || {
            let mut line = Vec::new();
            if let Err(error) = reader.read_until(b'\n', &mut line) {
                return Some(Err(CliError::for_path(&self.path, error)));
            }

            let start = end;
            end += line.len() as u64;
            (start < end).then_some(Ok(Line { text: line, position: start..end }))
        }))
    }

    /// Returns a request body that reads these ranges of the file while it is being sent.
    pub(super) fn stream(&self, ranges: Vec<Range<u64>>) -> RequestBody {
        let chunks = ranges.into_iter().flat_map(|Range { start, end }| {
            let chunk_at = move |offset: u64| offset..end.min(offset + CHUNK_BYTES as u64);
            (start..end).step_by(CHUNK_BYTES).map(chunk_at)
        });

        let file = Arc::clone(&self.file);
        let path = self.path.clone();
        let frames = chunks.map(move |chunk| {
            let mut bytes = vec![0; (chunk.end - chunk.start) as usize];
            file.read_exact_at(&mut bytes, chunk.start).map_err(|error| {
                io::Error::other(format!("cannot read {}: {error}", path.display()))
            })?;
            Ok(Frame::data(Bytes::from(bytes)))
        });
        StreamBody::new(stream::iter(frames)).boxed_unsync()
    }
}

fn checksum_and_line_count(file: &File) -> io::Result<(String, u64)> {
    let mut reader = BufReader::with_capacity(CHUNK_BYTES, file);
    let mut checksum = Context::new(&SHA256);
    let mut newlines = 0;
    let mut has_open_line = false;

    loop {
        let chunk = reader.fill_buf()?;
        let Some(last_byte) = chunk.last() else { break };
        has_open_line = *last_byte != b'\n';
        newlines += chunk.iter().filter(|byte| **byte == b'\n').count() as u64;
        checksum.update(chunk);

        let length = chunk.len();
        reader.consume(length);
    }
    Ok((to_hex(checksum.finish().as_ref()), newlines + u64::from(has_open_line)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn store(dir: &Path, pieces: &[&[u8]]) -> StoredFile {
        let mut file = NewFile::create(dir, "keys".into()).unwrap();
        for piece in pieces {
            file.write(piece).unwrap();
        }
        file.finish().unwrap()
    }

    #[test]
    fn changed_files_and_names_outside_the_backup_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let stored = store(dir.path(), &[b"on", b"e"]);
        let refusal = |stored| VerifiedFile::open(dir.path(), stored).err().unwrap().to_string();
        assert_eq!(VerifiedFile::open(dir.path(), &stored).unwrap().line_count, 1);

        for (content, reason) in [("two", "SHA-256"), ("four", "size")] {
            fs::write(dir.path().join("keys"), content).unwrap();
            assert!(refusal(&stored).contains(reason));
        }

        let outside = StoredFile { file: "../keys".into(), ..stored.clone() };
        assert!(refusal(&outside).contains("manifest is damaged"));
    }

    #[tokio::test]
    async fn selected_lines_are_streamed_in_small_chunks() {
        let dir = tempfile::tempdir().unwrap();
        let long_line = [&vec![b'x'; 3 * CHUNK_BYTES][..], b"\n"].concat();
        let stored = store(dir.path(), &[b"first\n", b"skipped\n", &long_line, b"end\n"]);
        let file = VerifiedFile::open(dir.path(), &stored).unwrap();
        assert_eq!(file.line_count, 4);

        let lines = file.lines().unwrap().map(Result::unwrap);
        let selected = lines.filter(|line| line.text != b"skipped\n").map(|line| line.position);
        let mut body = file.stream(selected.collect());

        let mut sent = Vec::new();
        while let Some(frame) = body.frame().await {
            let chunk = frame.unwrap().into_data().unwrap();
            assert!(chunk.len() <= CHUNK_BYTES);
            sent.extend_from_slice(&chunk);
        }
        assert!(sent == [b"first\n", &long_line[..], b"end\n"].concat());
    }
}
