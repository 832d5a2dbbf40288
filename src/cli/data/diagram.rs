//! Draws a trace as a time diagram: a lane for each node, and a row for each step.

use a3_types::TraceStepKind;
use a3_types::text::counted;

use crate::rest::NodeName;
use crate::rest::traces::{TraceBody, TraceStepBody};

/// The width of the diagram. Only very many lanes make it wider.
const COLUMNS: usize = 80;
/// The width of the times, with the space after them.
const TIME_COLUMNS: usize = 8;
/// The width that all lanes share, and the limits of the distance between two of them.
const LANES_COLUMNS: usize = 40;
const PITCH_MIN: usize = 5;
const PITCH_MAX: usize = 16;
const TEXT_COLUMNS_MIN: usize = 24;

pub(super) fn diagram(trace: &TraceBody) -> String {
    let gaps = trace.nodes.len().saturating_sub(1).max(1);
    let lanes =
        Lanes { nodes: &trace.nodes, pitch: (LANES_COLUMNS / gaps).clamp(PITCH_MIN, PITCH_MAX) };
    let names = trace.nodes.iter().map(|node| format!("{:1$}", node.to_string(), lanes.pitch));
    let mut lines = vec![format!("{:>6}  {}", "ms", names.collect::<String>())];
    lines.extend(trace.steps.iter().flat_map(|step| lanes.rows(step)));
    if trace.dropped_steps > 0 {
        lines.push(format!("{} not recorded", counted(trace.dropped_steps, "more step")));
    }
    if !trace.complete {
        lines.push(format!("{} still waits for replies, so more steps may follow", trace.node));
    }
    // Texts of other nodes must not control the terminal.
    let printable = |line: &String| line.trim_end().replace(char::is_control, " ");
    lines.iter().map(printable).collect::<Vec<_>>().join("\n")
}

struct Lanes<'a> {
    nodes: &'a [NodeName],
    /// The columns from one lane to the next.
    pitch: usize,
}

impl Lanes<'_> {
    /// Returns the lines of a step: its drawing, with as much of its text as fits, then the rest.
    fn rows(&self, step: &TraceStepBody) -> Vec<String> {
        let (node, mut cells) = (self.column(&step.node), self.empty());
        let peer = step.peer.as_ref().map_or(node, |peer| self.column(peer));
        let (label, kind) = (step.label.as_str(), TraceStepKind::named(&step.kind));
        let has_label = match kind {
            TraceStepKind::Send if peer == node => mark(&mut cells, node, '○', label),
            TraceStepKind::Reply if peer == node => mark(&mut cells, node, '●', label),
            TraceStepKind::Send => arrow(&mut cells, node, peer, label),
            TraceStepKind::Reply => arrow(&mut cells, peer, node, label),
            TraceStepKind::Response => mark(&mut cells, node, '◆', label),
            TraceStepKind::Skip => mark(&mut cells, peer, '×', label),
            TraceStepKind::Silence => mark(&mut cells, peer, '?', label),
            TraceStepKind::Note => false,
        };
        let text = match (has_label, step.detail.as_str()) {
            (true, detail) => detail.to_owned(),
            (false, "") => label.to_owned(),
            (false, detail) => format!("{label}: {detail}"),
        };
        // A note begins at the lane of its node, and covers those to the right.
        let width = if kind == TraceStepKind::Note { node } else { cells.len() };
        let room = COLUMNS.saturating_sub(TIME_COLUMNS + width).max(TEXT_COLUMNS_MIN);
        let mut time = format!("{:.1}", step.at_us as f64 / 1000.0);
        let row = |text: String| {
            let drawn: String =
                std::mem::replace(&mut cells, self.empty())[..width].iter().collect();
            format!("{:>6}  {drawn}{text}", std::mem::take(&mut time))
        };
        wrapped(&text, room).into_iter().map(row).collect()
    }

    fn column(&self, node: &NodeName) -> usize {
        self.nodes.iter().position(|lane| lane == node).unwrap_or(0) * self.pitch
    }

    /// Returns a row with nothing but the lanes, and the space before its text. A single lane has
    /// room for labels, too.
    fn empty(&self) -> Vec<char> {
        let lanes = self.nodes.len().max(1);
        let is_lane = |at: usize| at.is_multiple_of(self.pitch) && at / self.pitch < lanes;
        let width = (lanes - 1).max(1) * self.pitch + 3;
        (0..width).map(|at| if is_lane(at) { '│' } else { ' ' }).collect()
    }
}

/// Draws a sign on a lane. Returns whether its label fits beside it, where it may cover lanes.
fn mark(cells: &mut [char], at: usize, sign: char, label: &str) -> bool {
    draw(cells, at, &sign.to_string());
    let fits = at + label.chars().count() + 4 <= cells.len();
    if fits {
        draw(cells, at + 1, &format!(" {label} "));
    }
    fits
}

/// Draws an arrow between two lanes. Returns whether its label fits on it.
fn arrow(cells: &mut [char], from: usize, to: usize, label: &str) -> bool {
    let (left, length) = (from.min(to), from.abs_diff(to));
    let shaft = "─".repeat(length.saturating_sub(2));
    draw(cells, left, &if from < to { format!("├{shaft}▶│") } else { format!("│◀{shaft}┤") });
    let fits = label.chars().count() + 5 <= length;
    if fits {
        draw(cells, left + if from < to { 2 } else { 3 }, &format!(" {label} "));
    }
    fits
}

fn draw(cells: &mut [char], at: usize, text: &str) {
    cells.iter_mut().skip(at).zip(text.chars()).for_each(|(cell, sign)| *cell = sign);
}

/// Breaks a text between its words. Returns at least one line.
fn wrapped(text: &str, columns: usize) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split(' ') {
        match lines.last_mut() {
            Some(line) if line.chars().count() + word.chars().count() < columns => {
                line.extend([" ", word]);
            }
            _ => lines.push(word.to_owned()),
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Returns a trace of steps with their node, kind, peer, label and detail.
    fn trace(nodes: usize, steps: &[[&str; 5]]) -> TraceBody {
        let step = |(at, [node, kind, peer, label, detail]): (usize, &[&str; 5])| {
            let peer = Some(peer).filter(|peer| !peer.is_empty());
            json!({
                "at_us": at * 1_100, "node": node, "kind": kind, "peer": peer, "label": label,
                "detail": detail,
            })
        };
        let nodes: Vec<String> = (1..=nodes).map(|node| format!("n{node}")).collect();
        let steps: Vec<_> = steps.iter().enumerate().map(step).collect();
        serde_json::from_value(json!({ "nodes": nodes, "steps": steps, "complete": true })).unwrap()
    }

    const STEPS: [[&str; 5]; 8] = [
        ["n1", "note", "", "write", "level quorum needs 2 of n1, n2, n3"],
        ["n1", "skip", "n3", "not asked", "unreachable"],
        ["n1", "send", "n1", "write", ""],
        ["n1", "send", "n2", "hint for n3", ""],
        ["n1", "reply", "n3", "on disk", "1 of 2"],
        ["n2", "later", "", "news", "of a later\u{1b}release"],
        ["n2", "silence", "n2", "no reply", "a reason that is much too long for a single line"],
        ["n1", "response", "", "response 200", "sent to the client"],
    ];

    #[test]
    fn each_node_has_a_lane_and_each_step_a_row() {
        let wanted = [
            "    ms  n1              n2              n3",
            "   0.0  write: level quorum needs 2 of n1, n2, n3",
            "   1.1  │               │               ×  not asked: unreachable",
            "   2.2  ○ write         │               │",
            "   3.3  ├─ hint for n3 ▶│               │",
            "   4.4  │◀─ on disk ────────────────────┤  1 of 2",
            "   5.5  │               news: of a later release",
            "   6.6  │               ? no reply      │  a reason that is much too long for a",
            "        │               │               │  single line",
            "   7.7  ◆ response 200  │               │  sent to the client",
        ];
        assert_eq!(diagram(&trace(3, &STEPS)).lines().collect::<Vec<_>>(), wanted);
    }

    #[test]
    fn any_number_of_lanes_keeps_all_labels() {
        for nodes in 0..40 {
            let text = diagram(&trace(nodes, &STEPS));
            assert!(STEPS.iter().all(|step| text.contains(step[3])), "{text}");
            assert!(
                nodes > 10 || text.lines().all(|line| line.chars().count() <= COLUMNS),
                "{text}"
            );
        }
    }
}
