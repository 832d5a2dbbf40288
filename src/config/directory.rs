//! Recognizes a path that was written for a shell, but has not passed through one.
//!
//! A settings file, Docker's `--env-file` and `--dir=~/a3` all keep `~`, quotes and variables as
//! they are. Such a path is usually relative, so a node that is started from another directory
//! would find no data there, and begin again empty.

use std::path::Path;

/// Checks a directory that will be created if it is missing. One that exists may have any name.
///
/// # Errors
/// Returns the rest of a sentence about the path, with advice.
pub(crate) fn check_new_directory(path: &Path) -> Result<(), &'static str> {
    // If we may not look, opening the directory will report the real problem.
    let is_missing = |path: &&Path| matches!(path.try_exists(), Ok(false));
    let missing_names = path.ancestors().take_while(is_missing).filter_map(Path::file_name);
    let has_variable = missing_names
        .map(|name| name.to_string_lossy())
        .any(|name| name.starts_with('$') || name.contains("${"));

    let starts_with_shell_syntax = path.to_string_lossy().starts_with(['~', '"', '\'']);
    if has_variable || (starts_with_shell_syntax && is_missing(&path)) {
        return Err("does not exist, and only a shell would interpret its ~, $ or quotes: give \
                    the full path without them, or create the directory first if you mean this \
                    name");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_shell_syntax_is_refused() {
        for path in ["~", "~/a3", "~ada/a3", "\"/srv/a3\"", "'a3'", "$HOME/a3", "/srv/n${NUM}/a3"] {
            assert!(check_new_directory(Path::new(path)).is_err(), "{path}");
        }
        for path in ["a3", "./~a3", "/srv/~a3", "a3~", "/srv/Ada's data", "/srv/Outer$Inner/a3"] {
            assert_eq!(check_new_directory(Path::new(path)), Ok(()), "{path}");
        }
    }

    #[test]
    fn existing_directory_may_be_named_like_a_variable() {
        let parent = tempfile::tempdir().unwrap();
        let directory = parent.path().join("$HOME");
        std::fs::create_dir(&directory).unwrap();

        assert_eq!(check_new_directory(&directory), Ok(()));
        assert_eq!(check_new_directory(&directory.join("node1")), Ok(()));
    }
}
