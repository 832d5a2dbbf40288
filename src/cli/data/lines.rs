//! The line formats of `a3 export` and `a3 import`.

use std::path::Path;

use clap::ValueEnum;

/// The format of the lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum LineFormat {
    /// One JSON object per line.
    #[value(alias = "jsonl")]
    Ndjson,
    /// Comma-separated values with a header.
    Csv,
}

impl LineFormat {
    /// Returns the format for a file name: CSV for `.csv`, otherwise NDJSON.
    pub(super) fn of_name(file: Option<&Path>) -> Self {
        let end = file.and_then(Path::extension).is_some_and(|end| end.eq_ignore_ascii_case("csv"));
        if end { LineFormat::Csv } else { LineFormat::Ndjson }
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            LineFormat::Ndjson => "ndjson",
            LineFormat::Csv => "csv",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_format_follows_the_file_name() {
        let of = |name: &str| LineFormat::of_name(Some(Path::new(name)));
        assert_eq!(
            [of("a.csv"), of("b/A.CSV"), of("a.csv.part"), of("csv"), of("a.jsonl")]
                .map(LineFormat::name),
            ["csv", "csv", "ndjson", "ndjson", "ndjson"]
        );
        assert_eq!(LineFormat::of_name(None), LineFormat::Ndjson);
    }
}
