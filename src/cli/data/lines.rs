//! The line formats of `a3 export` and `a3 import`.

use std::path::Path;

use clap::ValueEnum;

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
    pub(super) fn from_file_name(file: Option<&Path>) -> Self {
        match file.and_then(Path::extension) {
            Some(extension) if extension.eq_ignore_ascii_case("csv") => LineFormat::Csv,
            _ => LineFormat::Ndjson,
        }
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
        let detect = |name: &str| LineFormat::from_file_name(Some(Path::new(name)));
        assert_eq!(
            [
                detect("a.csv"),
                detect("b/A.CSV"),
                detect("a.csv.part"),
                detect("csv"),
                detect("a.jsonl")
            ]
            .map(LineFormat::name),
            ["csv", "csv", "ndjson", "ndjson", "ndjson"]
        );
        assert_eq!(LineFormat::from_file_name(None), LineFormat::Ndjson);
    }
}
