//! Decides which releases can run beside this one.
//!
//! A cluster is upgraded node by node only from the previous release. An *outdated* member may
//! misread our messages, and could then apply a retried write twice.

/// This release, as its major and minor number.
const THIS_RELEASE: (u32, u32) =
    (number(env!("CARGO_PKG_VERSION_MAJOR")), number(env!("CARGO_PKG_VERSION_MINOR")));

/// The subtraction does not compile for a new major version, which has to name its predecessor.
const PREVIOUS_RELEASE: (u32, u32) = (THIS_RELEASE.0, THIS_RELEASE.1 - 1);

/// Says why a member that runs `release` is outdated and what to do about it, or returns `None` if it
/// is not.
pub fn why_outdated(release: &str) -> Option<String> {
    if parse(release)? >= PREVIOUS_RELEASE {
        return None;
    }

    let (major, minor) = PREVIOUS_RELEASE;
    Some(format!(
        "runs release {release}, which is too old to exchange data with newer members: install \
         {major}.{minor}.0 on every node first, or stop all nodes and upgrade them together"
    ))
}

/// Whether a member that runs `release` cuts off outdated members.
pub fn is_after_previous_release(release: &str) -> bool {
    parse(release).is_some_and(|numbers| numbers > PREVIOUS_RELEASE)
}

fn parse(release: &str) -> Option<(u32, u32)> {
    let mut numbers = release.split('.');
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}

/// Reads a part of the version, which Cargo has checked to be a number.
const fn number(digits: &str) -> u32 {
    match u32::from_str_radix(digits, 10) {
        Ok(number) => number,
        Err(_) => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_is_outdated_only_before_the_previous_release() {
        let (major, minor) = THIS_RELEASE;

        for (release, is_outdated) in [
            ("0.1.0".to_owned(), true),
            (format!("{major}.{}.9", minor - 2), true),
            (format!("{major}.{}.0", minor - 1), false),
            (format!("{major}.{minor}.0-rc.1"), false),
            (env!("CARGO_PKG_VERSION").to_owned(), false),
            (format!("{}.0.0", major + 1), false),
        ] {
            assert_eq!(why_outdated(&release).is_some(), is_outdated, "{release}");
        }
    }
}
