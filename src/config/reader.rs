//! Reads and checks one setting at a time.

use std::net::IpAddr;
use std::time::Duration;

use a3_types::limits::{ADDRESS_BYTES_MAX, VALUE_BYTES_CEILING};
use a3_types::units::{parse_bytes, parse_duration};
use a3_types::{PrefixRules, Ttl};
use tracing_subscriber::EnvFilter;

use super::raw::{Origin, RawConfig, StatedSetting};
use super::table::{self, Setting, SettingKind};

/// Most rules by prefix in one setting. Each write looks at all of them.
const RULES_MAX: usize = 64;

/// A setting's value after its own check.
pub(super) enum SettingValue {
    Number(u64),
    Switch(bool),
    Duration(Duration),
    Ip(IpAddr),
    Text(String),
    List(Vec<String>),
    Ttls(PrefixRules<Option<Ttl>>),
    Sizes(PrefixRules<usize>),
    Percentages(PrefixRules<u8>),
}

/// Reads settings and collects their problems. After a problem, its methods return a placeholder.
/// The placeholder is never used, because a node with problems does not start.
pub(super) struct SettingReader<'a> {
    pub(super) raw: &'a RawConfig,
    pub(super) problems: Vec<String>,
}

impl SettingReader<'_> {
    /// Returns the node number if it is to come from the host name: `a3-0` is node 1.
    pub(super) fn node_of_host(&mut self) -> Option<u16> {
        let text = self.raw.get(&table::NODE_NUM)?.text.as_deref()?;
        if !text.trim().eq_ignore_ascii_case("hostname") {
            return None;
        }
        let name = &self.raw.host_name;
        let ordinal = name.split('.').next().and_then(|host| host.rsplit_once('-'));
        let node = ordinal.and_then(|(_, ordinal)| ordinal.parse::<u16>().ok()?.checked_add(1));
        node.or_else(|| {
            self.problems.push(format!(
                "NODE_NUM is hostname, but {name:?} does not end in a number as \"a3-0\" does: use a \
                 StatefulSet, or give each node its own number"
            ));
            Some(1)
        })
    }

    /// Returns the node number. With SEEDS there is no default: two nodes with the default would
    /// claim the same number.
    pub(super) fn node(&mut self, seeds: &[String]) -> u16 {
        match self.value(&table::NODE_NUM) {
            Some(SettingValue::Number(number)) => narrow(number),
            _ if seeds.is_empty() => 1,
            _ => {
                if self.raw.get(&table::NODE_NUM).is_some_and(|s| s.text.is_none()) {
                    self.problems.push(
                        "NODE_NUM must be set if SEEDS is set: each node needs its own number. \
                         In a StatefulSet, set NODE_NUM=hostname"
                            .into(),
                    );
                }
                1
            }
        }
    }

    pub(super) fn port(&mut self, setting: &'static Setting, base: u16, node: u16) -> u16 {
        if let Some(SettingValue::Number(port)) = self.value(setting) {
            return narrow(port);
        }
        base.checked_add(node).unwrap_or_else(|| {
            let name = setting.name;
            self.problems.push(format!(
                "{name} must be set: its default, {base} + NODE_NUM, is above 65535"
            ));
            base
        })
    }

    pub(super) fn number(&mut self, setting: &'static Setting) -> u64 {
        self.stated_number(setting).unwrap_or(0)
    }

    pub(super) fn stated_number(&mut self, setting: &'static Setting) -> Option<u64> {
        if let Some(SettingValue::Number(number)) = self.value(setting) {
            Some(number)
        } else {
            None
        }
    }

    pub(super) fn switch(&mut self, setting: &'static Setting) -> bool {
        matches!(self.value(setting), Some(SettingValue::Switch(true)))
    }

    pub(super) fn duration(&mut self, setting: &'static Setting) -> Duration {
        if let Some(SettingValue::Duration(duration)) = self.value(setting) {
            duration
        } else {
            Duration::ZERO
        }
    }

    pub(super) fn ip(&mut self, setting: &'static Setting) -> Option<IpAddr> {
        if let Some(SettingValue::Ip(ip)) = self.value(setting) { Some(ip) } else { None }
    }

    pub(super) fn text(&mut self, setting: &'static Setting) -> Option<String> {
        if let Some(SettingValue::Text(text)) = self.value(setting) { Some(text) } else { None }
    }

    pub(super) fn list(&mut self, setting: &'static Setting) -> Vec<String> {
        if let Some(SettingValue::List(list)) = self.value(setting) { list } else { Vec::new() }
    }

    pub(super) fn ttls(&mut self, setting: &'static Setting) -> PrefixRules<Option<Ttl>> {
        if let Some(SettingValue::Ttls(rules)) = self.value(setting) {
            rules
        } else {
            PrefixRules::default()
        }
    }

    pub(super) fn sizes(&mut self, setting: &'static Setting) -> PrefixRules<usize> {
        if let Some(SettingValue::Sizes(rules)) = self.value(setting) {
            rules
        } else {
            PrefixRules::default()
        }
    }

    pub(super) fn percentages(&mut self, setting: &'static Setting) -> PrefixRules<u8> {
        if let Some(SettingValue::Percentages(rules)) = self.value(setting) {
            rules
        } else {
            PrefixRules::default()
        }
    }

    /// Returns `None` for a derived default, and after a problem.
    pub(super) fn value(&mut self, setting: &'static Setting) -> Option<SettingValue> {
        let StatedSetting { text, origin, .. } = self.raw.get(setting)?;
        let text = text.as_deref()?;
        let value = parse(setting.kind, text);
        if value.is_none() {
            let name = match origin {
                Origin::Flag => format!("--{}", setting.flag()),
                Origin::File { path, line } => {
                    format!("{}:{line}: {}", path.display(), setting.file_key())
                }
                Origin::Environment | Origin::Default => setting.name.to_owned(),
            };
            self.problems
                .push(format!("{name} is {text:?}, but must be {}", setting.kind.expected()));
        }
        value
    }
}

/// Parses a text as a value of this kind.
fn parse(kind: SettingKind, text: &str) -> Option<SettingValue> {
    let trimmed = text.trim();
    match kind {
        SettingKind::Number { min, max } => {
            within(trimmed.parse().ok(), min, max).map(SettingValue::Number)
        }
        SettingKind::Switch => match trimmed.to_ascii_lowercase().as_str() {
            "true" | "1" | "yes" | "on" => Some(SettingValue::Switch(true)),
            "false" | "0" | "no" | "off" => Some(SettingValue::Switch(false)),
            _ => None,
        },
        SettingKind::Choice(words) => words
            .iter()
            .find(|w| w.eq_ignore_ascii_case(trimmed))
            .map(|word| SettingValue::Text((*word).to_owned())),
        SettingKind::Duration { min_ms, max_ms } => {
            let [min, max] = [min_ms, max_ms].map(Duration::from_millis);
            within(parse_duration(text), min, max).map(SettingValue::Duration)
        }
        SettingKind::Bytes { min, max } => {
            within(parse_bytes(text), min, max).map(SettingValue::Number)
        }
        SettingKind::IpAddress => trimmed.parse().ok().map(SettingValue::Ip),
        SettingKind::Host => is_host(trimmed).then(|| SettingValue::Text(trimmed.to_owned())),
        SettingKind::Hosts => list_of(text, is_host),
        SettingKind::Addresses => list_of(text, is_address),
        SettingKind::Origins => list_of(text, is_origin),
        SettingKind::TtlRules => rules_of(text, ttl_rule).map(SettingValue::Ttls),
        SettingKind::SizeRules => rules_of(text, size_rule).map(SettingValue::Sizes),
        SettingKind::PercentRules => rules_of(text, percent_rule).map(SettingValue::Percentages),
        SettingKind::LogFilter => {
            EnvFilter::builder().parse(text).ok().map(|_| SettingValue::Text(text.to_owned()))
        }
        SettingKind::Path => (!text.is_empty()).then(|| SettingValue::Text(text.to_owned())),
        SettingKind::Text { bytes_max } => {
            let valid = text.len() <= bytes_max && !text.contains(char::is_control);
            valid.then(|| SettingValue::Text(trimmed.to_owned()))
        }
    }
}

/// Parses `prefix=rule` pairs. A prefix may contain `=`, and may be empty.
fn rules_of<T>(text: &str, read: fn(&str) -> Option<T>) -> Option<PrefixRules<T>> {
    let pairs = || text.split(',').map(str::trim).filter(|pair| !pair.is_empty());
    let rule = |pair: &str| {
        let (prefix, rule) = pair.rsplit_once('=')?;
        Some((prefix.trim().to_owned(), read(rule.trim())?))
    };
    let rules: PrefixRules<T> = pairs().map(rule).collect::<Option<_>>()?;
    (rules.0.len() == pairs().count() && rules.0.len() <= RULES_MAX).then_some(rules)
}

fn ttl_rule(text: &str) -> Option<Option<Ttl>> {
    if text == "none" {
        return Some(None);
    }
    Ttl::from_ms(parse_duration(text)?.as_millis().try_into().ok()?).map(Some)
}

fn size_rule(text: &str) -> Option<usize> {
    within(parse_bytes(text), 1, VALUE_BYTES_CEILING as u64).map(narrow)
}

fn percent_rule(text: &str) -> Option<u8> {
    within(text.strip_suffix('%')?.trim_end().parse().ok(), 1, 100)
}

fn within<T: PartialOrd>(value: Option<T>, min: T, max: T) -> Option<T> {
    value.filter(|v| (min..=max).contains(v))
}

/// Converts a checked number to the type of its field. The limits in the table fit that type, and
/// [`parse`] has already rejected numbers outside them.
pub(super) fn narrow<T: TryFrom<u64> + Default>(number: u64) -> T {
    T::try_from(number).unwrap_or_default()
}

/// Whether the text is an IP address or has only the characters of a DNS name.
fn is_host(text: &str) -> bool {
    let name = |text: &str| text.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c));
    text.parse::<IpAddr>().is_ok() || (!text.is_empty() && name(text))
}

/// Splits a text at its commas. Returns `None` if `is_valid` rejects a part.
fn list_of(text: &str, is_valid: impl Fn(&str) -> bool) -> Option<SettingValue> {
    let parts = text.split(',').map(str::trim).filter(|part| !part.is_empty());
    parts
        .map(|part| is_valid(part).then(|| part.to_owned()))
        .collect::<Option<_>>()
        .map(SettingValue::List)
}

/// Whether the text is a scheme and an authority without a path, as browsers send it in `Origin`.
fn is_origin(text: &str) -> bool {
    let authority = text.strip_prefix("https://").or_else(|| text.strip_prefix("http://"));
    let plain = |b: u8| b.is_ascii_alphanumeric() || b"-._:[]".contains(&b);
    authority.is_some_and(|a| !a.is_empty() && a.bytes().all(plain))
}

/// Whether the text is `host:port`, with an IPv6 address in brackets.
fn is_address(text: &str) -> bool {
    let Some((host, port)) = text.rsplit_once(':') else { return false };
    let host = host.strip_prefix('[').and_then(|h| h.strip_suffix(']')).map_or_else(
        || is_host(host) && !host.contains(':'),
        |inside| inside.parse::<std::net::Ipv6Addr>().is_ok(),
    );
    host && port.parse::<u16>().is_ok_and(|p| p > 0) && text.len() <= ADDRESS_BYTES_MAX
}
