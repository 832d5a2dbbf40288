//! Recognizes the comments that configure a lesson, such as `<!-- timeline: color -->`.

use clap::ValueEnum;

use super::NodeOrder;
use crate::lab::lessons::goal::GoalCheck;

pub(super) enum Directive {
    Timeline(String),
    /// A capitalized `Timeline`, which may be a remark and so never replaces another key.
    TentativeTimeline(String),
    Check(GoalCheck),
    NodeOrder(NodeOrder),
}

impl Directive {
    /// Returns `None` for an ordinary comment.
    pub(super) fn parse(comment: &str) -> Result<Option<Self>, String> {
        let (name, value) = comment.split_once(':').unwrap_or_default();
        let name = name.trim();
        let value = value.trim();

        if value.is_empty() || value.contains('\n') {
            return Ok(None);
        }

        // An author's remark may begin with the same word: "Check: is this still true?"
        let may_be_remark = name.starts_with(char::is_uppercase);
        Ok(match name.to_ascii_lowercase().as_str() {
            "timeline" if may_be_remark && value.contains(' ') => None,
            "timeline" if may_be_remark => Some(Self::TentativeTimeline(value.to_owned())),
            "timeline" => Some(Self::Timeline(value.to_owned())),
            "check" if may_be_remark => parse_choice("check", value).ok().map(Self::Check),
            "check" => Some(Self::Check(parse_choice("check", value)?)),
            "node-order" => Some(Self::NodeOrder(parse_choice("node order", value)?)),
            _ => None,
        })
    }
}

fn parse_choice<T: ValueEnum>(subject: &str, name: &str) -> Result<T, String> {
    T::from_str(name, true).map_err(|_| {
        let known = T::value_variants().iter().filter_map(T::to_possible_value);
        let names = Vec::from_iter(known.map(|value| value.get_name().to_owned()));
        format!("unknown {subject} {name:?}; expected one of {}", names.join(", "))
    })
}

/// Whether an ordinary comment looks like a mistyped check, such as `chek: lost-write`.
pub(super) fn resembles_check(comment: &str) -> bool {
    let mut words = comment.split(|c: char| !c.is_alphabetic() && c != '-');
    comment.to_lowercase().contains("check:")
        || words.any(|word| GoalCheck::from_str(word, true).is_ok())
}
