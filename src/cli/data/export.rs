//! `a3 export`: writes all records to a file or to stdout, one per line.
//!
//! A regular file is written as `FILE.part` and renamed once it is complete. If `FILE` is a
//! symlink, the `.part` file is created next to the link's target. Special files, such as a pipe or
//! `/dev/null`, are written directly.

use std::fs::{self, File, Permissions};
use std::io::{self, BufWriter, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use a3_storage::ExportError;
use a3_types::text::pluralize;
use a3_types::units::human_bytes;
use bytes::Bytes;
use clap::Args;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::header::HeaderMap;
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use serde::Serialize;
use serde_json::json;

use super::export_csv::CsvConverter;
use super::lines::LineFormat;
use crate::rest::records::{ErrorLine, ExportEndBody, ExportEndLine};
use crate::toolkit::CliError;
use crate::toolkit::arguments::{KeyArg, key_parser};
use crate::toolkit::client::{
    Host, HostArgs, ListingLevelArgs, RESPONSE_TIMEOUT, block_on, download, next_frame_with_timeout,
};
use crate::toolkit::output::part_file::PartFile;
use crate::toolkit::output::progress::ProgressLine;
use crate::toolkit::output::{self, Output};

/// How much of each line is buffered, in case it turns out to be the final summary line.
const LAST_LINE_BYTES_MAX: usize = 64 * 1024;

const EXAMPLES: &str = "Examples:
  a3 export all.ndjson

Export some keys for a spreadsheet:
  a3 export sessions.csv --prefix session/";

/// Export keys with their values, versions and expiry times.
///
/// Use `a3 import` to load the file.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(in crate::cli) struct Export {
    /// File to write, or - for stdout [default: stdout]. It is named FILE.part until the export is
    /// complete.
    file: Option<PathBuf>,
    /// Export only keys with this prefix.
    #[arg(long, value_parser = key_parser())]
    prefix: Option<KeyArg>,
    /// File format [default: csv if FILE ends in .csv, otherwise ndjson].
    #[arg(id = "lines", long = "format", value_enum, value_name = "FORMAT")]
    format: Option<LineFormat>,
    /// Export from this backup file instead of a cluster, including tombstones and hints. Also
    /// accepts the a3.db of a stopped node, or a database that was set aside.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["prefix", "consistency"])]
    backup: Option<PathBuf>,
    #[command(flatten)]
    level: ListingLevelArgs,
    #[command(flatten)]
    target: HostArgs,
    #[command(flatten)]
    output: Output,
}

/// Where an export will be written. No file has been created at this point.
enum ExportDestination {
    Stdout,
    /// A pipe or a device, which is written directly rather than through a `.part` file.
    SpecialFile(File, PathBuf),
    File(PathBuf),
}

/// The summary that `--output json` prints after exporting to a file.
#[derive(Serialize)]
struct ExportReport<'a> {
    bytes: u64,
    #[serde(flatten)]
    end: &'a ExportEndBody,
}

/// An open [`ExportDestination`].
enum ExportWriter {
    Stdout,
    SpecialFile { file: File, path: PathBuf },
    File(PartFile),
}

impl Export {
    pub(in crate::cli) fn run(self) -> Result<(), CliError> {
        match &self.backup {
            Some(backup) => self.export_backup(backup),
            None => block_on(self.export_cluster()),
        }
    }

    fn line_format(&self) -> LineFormat {
        self.format.unwrap_or_else(|| LineFormat::from_file_name(self.file.as_deref()))
    }

    fn export_backup(&self, backup: &Path) -> Result<(), CliError> {
        if self.line_format() == LineFormat::Csv {
            return Err(CliError::Usage(
                "CSV cannot represent the tombstones in a backup; use --format ndjson".into(),
            ));
        }

        let mut writer = ExportDestination::resolve(self.file.as_deref())?.open()?;
        let result = a3_storage::export(backup, &mut BufWriter::new(&mut writer));
        let metadata = match result {
            Ok(metadata) => metadata,
            // The reader closed the pipe, as `head` does. That is not an error.
            Err(ExportError::Out(e)) if e.kind() == io::ErrorKind::BrokenPipe => return Ok(()),
            Err(error) => return Err(writer.incomplete_error(&error.to_string())),
        };
        writer.finish()?;
        if matches!(writer, ExportWriter::Stdout) {
            return Ok(());
        }

        let records = metadata.rows.records;
        let node = metadata.node;
        if self.output.is_json() {
            return output::print_json(&json!({ "records": records, "node": node }));
        }
        eprintln!("{} from {node}", pluralize(records, "record"));
        Ok(())
    }

    async fn export_cluster(self) -> Result<(), CliError> {
        let destination = ExportDestination::resolve(self.file.as_deref())?;
        let mut csv = (self.line_format() == LineFormat::Csv).then(CsvConverter::new);
        let prefix = self.prefix.as_ref().map_or(&[][..], |prefix| &prefix.0);
        let prefix = percent_encode(prefix, NON_ALPHANUMERIC);
        let mut path = format!("/export?format=ndjson&prefix={prefix}");
        if let Some(level) = self.level.query_parameter() {
            path.push_str(&format!("&{level}"));
        }
        let mut body = download(&self.target.host, &path, HeaderMap::new()).await?;

        let mut writer = destination.open()?;
        // On stdout, the records or the next command of a pipeline may be using the terminal.
        let progress = match writer {
            ExportWriter::Stdout => ProgressLine::hidden(),
            _ => ProgressLine::bytes("received", None),
        };

        let mut last_line = LastLineBuffer::default();
        let mut bytes = 0;
        loop {
            let data = match next_data(&mut body, &self.target.host).await {
                Ok(Some(data)) => data,
                Ok(None) => break,
                Err(error) => return Err(writer.incomplete_error(&error.to_string())),
            };

            last_line.push(&data);
            let data = match &mut csv {
                Some(csv) => csv.convert(&data).map_err(|e| writer.incomplete_error(&e))?.into(),
                None => data,
            };

            bytes += data.len() as u64;
            if !writer.write_unless_closed(&data)? {
                return Ok(());
            }
            progress.set_position(bytes);
        }
        progress.finish_and_clear();

        // Only the summary line proves that the export is complete.
        let end = last_line.parse_summary().map_err(|reason| writer.incomplete_error(&reason))?;
        if end.damaged == 0 {
            writer.finish()?;
        }

        print_report(&end, bytes, &writer, self.output)
    }
}

/// Returns the next data frame, or `None` once the body has ended normally.
async fn next_data(body: &mut Incoming, host: &Host) -> Result<Option<Bytes>, CliError> {
    while let Some(frame) = next_frame_with_timeout(RESPONSE_TIMEOUT, host, body.frame()).await? {
        let frame =
            frame.map_err(|e| CliError::Failed(format!("the response was truncated: {e}")))?;
        if let Ok(data) = frame.into_data() {
            return Ok(Some(data));
        }
    }
    Ok(None)
}

/// Reports the size of the export and any warnings from its summary line, and fails if values were
/// damaged. Nothing is printed to stdout if the records themselves went there.
fn print_report(
    end: &ExportEndBody,
    bytes: u64,
    writer: &ExportWriter,
    output: Output,
) -> Result<(), CliError> {
    let is_stdout = matches!(writer, ExportWriter::Stdout);
    if output.is_json() && !is_stdout {
        output::print_json(&ExportReport { bytes, end })?;
    }

    let ExportEndBody { keys, damaged, .. } = end;
    if !output.is_json() {
        if !is_stdout {
            eprintln!("{}, {}", pluralize(keys, "key"), human_bytes(bytes));
        }
        if !end.is_covered() {
            eprintln!("some slots were read without a quorum, so the export may be stale");
        }
    }

    if *damaged == 0 {
        return Ok(());
    }
    Err(CliError::Failed(format!(
        "{} could not be exported because of damaged values{}",
        pluralize(damaged, "key"),
        writer.partial_file_note()
    )))
}

impl io::Write for ExportWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            ExportWriter::Stdout => io::stdout().lock().write(bytes),
            ExportWriter::SpecialFile { file, .. } => file.write(bytes),
            ExportWriter::File(part) => part.append(bytes).map(|()| bytes.len()),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match self {
            ExportWriter::Stdout => io::stdout().lock().flush(),
            ExportWriter::SpecialFile { .. } | ExportWriter::File(_) => Ok(()),
        }
    }
}

impl ExportDestination {
    /// Determines what kind of destination `path` is.
    ///
    /// # Errors
    /// Fails if the path is a directory or is inaccessible.
    fn resolve(path: Option<&Path>) -> Result<Self, CliError> {
        let Some(path) = path.filter(|path| *path != Path::new("-")) else {
            return Ok(ExportDestination::Stdout);
        };

        let file_error = |e| CliError::for_path(path, e);
        match fs::metadata(path) {
            Ok(metadata) if metadata.is_dir() => {
                Err(CliError::Failed(format!("{}: is a directory", path.display())))
            }
            Ok(metadata) if !metadata.is_file() => {
                let file = File::options().write(true).open(path).map_err(file_error)?;
                Ok(ExportDestination::SpecialFile(file, path.to_owned()))
            }
            // Resolve symlinks, so that the final rename replaces the target rather than the link.
            Ok(_) => Ok(ExportDestination::File(fs::canonicalize(path).map_err(file_error)?)),
            Err(e) if e.kind() == io::ErrorKind::NotFound => match fs::read_link(path) {
                // A dangling symlink, whose target will be created.
                Ok(link) => {
                    Ok(ExportDestination::File(path.parent().unwrap_or(Path::new("")).join(link)))
                }
                Err(_) => Ok(ExportDestination::File(path.to_owned())),
            },
            Err(e) => Err(file_error(e)),
        }
    }

    fn open(self) -> Result<ExportWriter, CliError> {
        let path = match self {
            ExportDestination::Stdout => return Ok(ExportWriter::Stdout),
            ExportDestination::SpecialFile(file, path) => {
                return Ok(ExportWriter::SpecialFile { file, path });
            }
            ExportDestination::File(path) => path,
        };

        let part = PartFile::create(&path)?.keep_on_failure();
        // When replacing a file, preserve the permissions that its owner chose.
        if let Ok(existing) = fs::metadata(&path) {
            let mode = Permissions::from_mode(existing.permissions().mode() & 0o777);
            part.file()
                .set_permissions(mode)
                .map_err(|e| CliError::for_path(part.part_path(), e))?;
        }
        Ok(ExportWriter::File(part))
    }
}

impl ExportWriter {
    /// Writes bytes. Returns false if the reader has closed the pipe.
    fn write_unless_closed(&mut self, bytes: &[u8]) -> Result<bool, CliError> {
        match (self.write_all(bytes), self) {
            (Ok(()), _) => Ok(true),
            (Err(e), ExportWriter::Stdout | ExportWriter::SpecialFile { .. })
                if e.kind() == io::ErrorKind::BrokenPipe =>
            {
                Ok(false)
            }
            (Err(e), ExportWriter::Stdout) => {
                Err(CliError::Failed(format!("cannot write to stdout: {e}")))
            }
            (Err(e), ExportWriter::SpecialFile { path, .. }) => Err(CliError::for_path(path, e)),
            (Err(e), ExportWriter::File(part)) => Err(CliError::for_path(part.part_path(), e)),
        }
    }

    /// Flushes the output. A regular file is synced and then renamed to its final name.
    fn finish(&mut self) -> Result<(), CliError> {
        match self {
            ExportWriter::Stdout => match io::stdout().flush() {
                Err(e) if e.kind() != io::ErrorKind::BrokenPipe => {
                    Err(CliError::Failed(format!("cannot write to stdout: {e}")))
                }
                _ => Ok(()),
            },
            ExportWriter::SpecialFile { .. } => Ok(()),
            ExportWriter::File(part) => part.finish().map(drop),
        }
    }

    fn incomplete_error(&self, reason: &str) -> CliError {
        CliError::Failed(format!("the export is incomplete: {reason}{}", self.partial_file_note()))
    }

    /// Returns a suffix for error messages that says where the partial export was left.
    fn partial_file_note(&self) -> String {
        match self {
            ExportWriter::Stdout | ExportWriter::SpecialFile { .. } => String::new(),
            ExportWriter::File(part) => {
                format!("; the partial export is in {}", part.part_path().display())
            }
        }
    }
}

/// Remembers the most recent line of a stream, truncated if it is very long.
#[derive(Debug, Default)]
struct LastLineBuffer {
    line: Vec<u8>,
    /// Whether the line is complete and the next byte begins another one.
    is_complete: bool,
}

impl LastLineBuffer {
    fn push(&mut self, bytes: &[u8]) {
        for piece in bytes.split_inclusive(|byte| *byte == b'\n') {
            if std::mem::take(&mut self.is_complete) {
                self.line.clear();
            }

            let capacity = (LAST_LINE_BYTES_MAX + 1).saturating_sub(self.line.len());
            self.line.extend_from_slice(piece.get(..capacity).unwrap_or(piece));
            self.is_complete = piece.ends_with(b"\n");
        }
    }

    /// Parses the line as the summary that ends a complete export.
    ///
    /// # Errors
    /// Returns the reason why the export is incomplete.
    fn parse_summary(&self) -> Result<ExportEndBody, String> {
        if self.is_complete
            && let Ok(ExportEndLine { end }) = serde_json::from_slice(&self.line)
        {
            return Ok(end);
        }

        match serde_json::from_slice(&self.line) {
            Ok(ErrorLine { error }) => Err(format!("{}: {}", error.title, error.detail)),
            Err(_) => Err("its last line is missing".into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn existing_part_file_is_emptied_made_private_and_locked() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("kv");
        let part = dir.path().join("kv.part");
        fs::write(&part, "of an earlier attempt").unwrap();
        fs::set_permissions(&part, Permissions::from_mode(0o644)).unwrap();

        let open = || ExportDestination::resolve(Some(&path)).and_then(ExportDestination::open);
        let _writer = open().unwrap();

        let part = fs::metadata(&part).unwrap();
        assert_eq!((part.permissions().mode() & 0o777, part.len()), (0o600, 0));
        assert!(open().err().unwrap().to_string().contains("another a3 process is writing"));
    }

    #[test]
    fn last_line_decides_whether_an_export_is_complete() {
        let keys = |text: &str, piece: usize| {
            let mut last_line = LastLineBuffer::default();
            for data in text.as_bytes().chunks(piece) {
                last_line.push(data);
            }
            last_line.parse_summary().map(|end| end.keys)
        };

        let long = format!("{{\"key\":\"{}\"}}\n", "x".repeat(2 * LAST_LINE_BYTES_MAX));
        for piece in [1, 7, 10_000, 1_000_000] {
            assert_eq!(keys(&format!("{long}{{\"end\":{{\"keys\":3}}}}\n"), piece), Ok(3));
            assert_eq!(
                keys(&format!("{{\"end\":{{\"keys\":3}}}}\n{long}"), piece),
                Err("its last line is missing".into())
            );
            assert_eq!(
                keys("{\"end\":{\"keys\":3}}", piece),
                Err("its last line is missing".into()),
                "the last line is incomplete"
            );
            let error = "{\"key\":\"a\"}\n{\"error\":{\"title\":\"Gone\",\"detail\":\"n2\"}}\n";
            assert_eq!(keys(error, piece), Err("Gone: n2".into()));
        }
        assert_eq!(keys("", 1), Err("its last line is missing".into()));
    }
}
