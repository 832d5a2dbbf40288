//! Reads and checks one setting at a time.

use std::net::IpAddr;
use std::time::Duration;

use a3_types::limits::{ADDRESS_BYTES_MAX, VALUE_BYTES_CEILING};
use a3_types::units::{parse_bytes, parse_duration};
use a3_types::{PrefixRules, Ttl};
use tracing_subscriber::EnvFilter;

use super::raw::{Origin, RawConfig, RawSetting};
use super::table::{self, Setting, SettingKind};

/// The maximum number of prefix rules per setting. It is kept low because every write is checked
/// against all of the rules.
const PREFIX_RULES_MAX: usize = 64;

/// A setting's parsed value.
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

/// Reads settings and collects their problems. For an invalid setting, the methods return a
/// placeholder so that validation can continue. The node never starts with a placeholder.
pub(super) struct SettingReader<'a> {
    pub(super) raw_config: &'a RawConfig,
    pub(super) problems: Vec<String>,
}

impl SettingReader<'_> {
    /// Derives the node number from the host name if `NODE_NUM=hostname`: `a3-0` is node 1.
    pub(super) fn node_from_host_name(&mut self) -> Option<u16> {
        let text = self.raw_config.get(&table::NODE_NUM)?.text.as_deref()?;
        if !text.trim().eq_ignore_ascii_case("hostname") {
            return None;
        }

        let name = &self.raw_config.host_name;
        let ordinal = name.split('.').next().and_then(|host| host.rsplit_once('-'));
        let node = ordinal.and_then(|(_, ordinal)| ordinal.parse::<u16>().ok()?.checked_add(1));
        if node.is_none() {
            self.problems.push(format!(
                "NODE_NUM=hostname is set, but the host name {name:?} does not end in a number \
                 like \"a3-0\": use a StatefulSet, or give each node its own number"
            ));
        }
        Some(node.unwrap_or(1))
    }

    /// Returns the node number. `NODE_NUM` is required if `SEEDS` is set, because otherwise several
    /// nodes in the cluster could default to the same number.
    pub(super) fn node_number(&mut self, seeds: &[String]) -> u16 {
        if let Some(number) = self.optional_number(&table::NODE_NUM) {
            return narrow_integer(number);
        }

        let is_unset = self.raw_config.get(&table::NODE_NUM).is_some_and(|s| s.text.is_none());
        if is_unset && !seeds.is_empty() {
            self.problems.push(
                "NODE_NUM must be set if SEEDS is set: each node needs its own number. \
                 In a StatefulSet, set NODE_NUM=hostname"
                    .into(),
            );
        }
        1
    }

    pub(super) fn port(&mut self, setting: &'static Setting, base: u16, node: u16) -> u16 {
        if let Some(SettingValue::Number(port)) = self.value(setting) {
            return narrow_integer(port);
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
        self.optional_number(setting).unwrap_or(0)
    }

    pub(super) fn optional_number(&mut self, setting: &'static Setting) -> Option<u64> {
        if let Some(SettingValue::Number(number)) = self.value(setting) {
            Some(number)
        } else {
            None
        }
    }

    pub(super) fn boolean(&mut self, setting: &'static Setting) -> bool {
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

    pub(super) fn ttl_rules(&mut self, setting: &'static Setting) -> PrefixRules<Option<Ttl>> {
        if let Some(SettingValue::Ttls(rules)) = self.value(setting) {
            rules
        } else {
            PrefixRules::default()
        }
    }

    pub(super) fn size_rules(&mut self, setting: &'static Setting) -> PrefixRules<usize> {
        if let Some(SettingValue::Sizes(rules)) = self.value(setting) {
            rules
        } else {
            PrefixRules::default()
        }
    }

    pub(super) fn percent_rules(&mut self, setting: &'static Setting) -> PrefixRules<u8> {
        if let Some(SettingValue::Percentages(rules)) = self.value(setting) {
            rules
        } else {
            PrefixRules::default()
        }
    }

    /// Parses a setting. Returns `None` if it is invalid, or if it is unset and has no fixed
    /// default.
    pub(super) fn value(&mut self, setting: &'static Setting) -> Option<SettingValue> {
        let RawSetting { text, origin, .. } = self.raw_config.get(setting)?;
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
            self.problems.push(format!(
                "{name} is {text:?}, but must be {}",
                setting.kind.describe_values()
            ));
        }
        value
    }
}

/// Parses `text` as the given kind of value, and checks its range.
fn parse(kind: SettingKind, text: &str) -> Option<SettingValue> {
    let trimmed = text.trim();
    match kind {
        SettingKind::Number { min, max } => {
            in_range(trimmed.parse().ok(), min, max).map(SettingValue::Number)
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
            in_range(parse_duration(text), min, max).map(SettingValue::Duration)
        }
        SettingKind::Bytes { min, max } => {
            in_range(parse_bytes(text), min, max).map(SettingValue::Number)
        }
        SettingKind::IpAddress => trimmed.parse().ok().map(SettingValue::Ip),
        SettingKind::Host => is_host(trimmed).then(|| SettingValue::Text(trimmed.to_owned())),
        SettingKind::Hosts => parse_list(text, is_host),
        SettingKind::Addresses => parse_list(text, is_address),
        SettingKind::Origins => parse_list(text, is_origin),
        SettingKind::TtlRules => parse_rules(text, parse_ttl_rule).map(SettingValue::Ttls),
        SettingKind::SizeRules => parse_rules(text, parse_size_rule).map(SettingValue::Sizes),
        SettingKind::PercentRules => {
            parse_rules(text, parse_percent_rule).map(SettingValue::Percentages)
        }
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
fn parse_rules<T>(text: &str, parse_rule: fn(&str) -> Option<T>) -> Option<PrefixRules<T>> {
    let parse_pair = |pair: &str| {
        let (prefix, rule) = pair.rsplit_once('=')?;
        Some((prefix.trim().to_owned(), parse_rule(rule.trim())?))
    };
    let rules: PrefixRules<T> = split_list(text).map(parse_pair).collect::<Option<_>>()?;

    let prefixes_are_unique = rules.0.len() == split_list(text).count();
    (prefixes_are_unique && rules.0.len() <= PREFIX_RULES_MAX).then_some(rules)
}

fn parse_ttl_rule(text: &str) -> Option<Option<Ttl>> {
    if text == "none" {
        return Some(None);
    }
    Ttl::from_ms(parse_duration(text)?.as_millis().try_into().ok()?).map(Some)
}

fn parse_size_rule(text: &str) -> Option<usize> {
    in_range(parse_bytes(text), 1, VALUE_BYTES_CEILING as u64).map(narrow_integer)
}

fn parse_percent_rule(text: &str) -> Option<u8> {
    in_range(text.strip_suffix('%')?.trim_end().parse().ok(), 1, 100)
}

fn in_range<T: PartialOrd>(value: Option<T>, min: T, max: T) -> Option<T> {
    value.filter(|v| (min..=max).contains(v))
}

/// Converts a validated number to the type of its `Config` field. This cannot overflow, because
/// [`parse`] has already checked the number against the setting's range, which fits that type.
pub(super) fn narrow_integer<T: TryFrom<u64> + Default>(number: u64) -> T {
    T::try_from(number).unwrap_or_default()
}

/// Whether `text` is an IP address, or contains only characters that are valid in a DNS name.
fn is_host(text: &str) -> bool {
    let is_name_char = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
    text.parse::<IpAddr>().is_ok() || (!text.is_empty() && text.chars().all(is_name_char))
}

fn split_list(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').map(str::trim).filter(|item| !item.is_empty())
}

/// Parses a comma-separated list. Returns `None` if `is_valid` rejects any item.
fn parse_list(text: &str, is_valid: impl Fn(&str) -> bool) -> Option<SettingValue> {
    split_list(text)
        .map(|part| is_valid(part).then(|| part.to_owned()))
        .collect::<Option<_>>()
        .map(SettingValue::List)
}

/// Whether the text is a scheme and an authority without a path, as browsers send it in `Origin`.
fn is_origin(text: &str) -> bool {
    let authority = text.strip_prefix("https://").or_else(|| text.strip_prefix("http://"));
    let is_allowed = |b: u8| b.is_ascii_alphanumeric() || b"-._:[]".contains(&b);
    authority.is_some_and(|a| !a.is_empty() && a.bytes().all(is_allowed))
}

/// Whether the text is `host:port`, with an IPv6 address in brackets.
fn is_address(text: &str) -> bool {
    let Some((host, port)) = text.rsplit_once(':') else { return false };

    let is_valid_host = match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
        Some(ipv6) => ipv6.parse::<std::net::Ipv6Addr>().is_ok(),
        None => is_host(host) && !host.contains(':'),
    };
    let is_valid_port = port.parse::<u16>().is_ok_and(|port| port > 0);
    is_valid_host && is_valid_port && text.len() <= ADDRESS_BYTES_MAX
}
