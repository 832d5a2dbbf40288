//! Draws a trace as a sequence diagram, with a lane for each node and a row for each step.

use a3_types::TraceStepKind;
use a3_types::text::pluralize;
use textwrap::WordSplitter;

use crate::rest::NodeName;
use crate::rest::traces::{TraceBody, TraceStepBody};

/// The width of the diagram, which is exceeded only when there are many lanes.
const DIAGRAM_COLUMNS: usize = 80;
/// The width of the time column, including its trailing spaces.
const TIME_COLUMNS: usize = 8;
/// The total width that is divided among the lanes.
const TOTAL_LANE_COLUMNS: usize = 40;
const LANE_SPACING_MIN: usize = 5;
const LANE_SPACING_MAX: usize = 16;
const TEXT_COLUMNS_MIN: usize = 24;

pub(super) fn render_diagram(trace: &TraceBody) -> String {
    let gaps = trace.nodes.len().saturating_sub(1).max(1);
    let spacing = (TOTAL_LANE_COLUMNS / gaps).clamp(LANE_SPACING_MIN, LANE_SPACING_MAX);
    let lanes = DiagramLanes { nodes: &trace.nodes, spacing };

    let names = trace.nodes.iter().map(|node| format!("{:1$}", node.to_string(), lanes.spacing));
    let mut lines = vec![format!("{:>6}  {}", "ms", names.collect::<String>())];
    lines.extend(trace.steps.iter().flat_map(|step| lanes.draw_step(step)));

    if trace.dropped_steps > 0 {
        lines.push(format!("{} not recorded", pluralize(trace.dropped_steps, "more step")));
    }
    if !trace.complete {
        lines
            .push(format!("{} is still waiting for replies, so more steps may follow", trace.node));
    }

    // Strip control characters, so that text from a node cannot inject terminal escapes.
    let printable = |line: &String| line.trim_end().replace(char::is_control, " ");
    lines.iter().map(printable).collect::<Vec<_>>().join("\n")
}

struct DiagramLanes<'a> {
    nodes: &'a [NodeName],
    /// The distance between two lanes, in columns.
    spacing: usize,
}

impl DiagramLanes<'_> {
    /// Draws one step. Text that does not fit beside the drawing wraps onto additional lines.
    fn draw_step(&self, step: &TraceStepBody) -> Vec<String> {
        let node = self.column(&step.node);
        let peer = step.peer.as_ref().map_or(node, |peer| self.column(peer));
        let label = step.label.as_str();
        let kind = TraceStepKind::from_name(&step.kind);

        let mut cells = self.empty_row();
        let has_label = match kind {
            TraceStepKind::Send if peer == node => draw_symbol(&mut cells, node, '○', label),
            TraceStepKind::Reply if peer == node => draw_symbol(&mut cells, node, '●', label),
            TraceStepKind::Send => draw_arrow(&mut cells, node, peer, label),
            TraceStepKind::Reply => draw_arrow(&mut cells, peer, node, label),
            TraceStepKind::Response => draw_symbol(&mut cells, node, '◆', label),
            TraceStepKind::Skip => draw_symbol(&mut cells, peer, '×', label),
            TraceStepKind::NoReply => draw_symbol(&mut cells, peer, '?', label),
            TraceStepKind::Note => false,
        };
        let text = match (has_label, step.detail.as_str()) {
            (true, detail) => detail.to_owned(),
            (false, "") => label.to_owned(),
            (false, detail) => format!("{label}: {detail}"),
        };

        // A note starts at its node's lane, and overwrites the lanes to the right.
        let width = if kind == TraceStepKind::Note { node } else { cells.len() };
        let text_width = DIAGRAM_COLUMNS.saturating_sub(TIME_COLUMNS + width).max(TEXT_COLUMNS_MIN);
        let options = textwrap::Options::new(text_width)
            .break_words(false)
            .word_splitter(WordSplitter::NoHyphenation);

        let mut time = format!("{:.1}", step.at_us as f64 / 1000.0);
        let mut lines = Vec::new();
        for text in textwrap::wrap(&text, options) {
            let drawing: String = cells[..width].iter().collect();
            lines.push(format!("{time:>6}  {drawing}{text}"));

            // Continuation lines show only the lanes.
            cells = self.empty_row();
            time.clear();
        }
        lines
    }

    fn column(&self, node: &NodeName) -> usize {
        self.nodes.iter().position(|lane| lane == node).unwrap_or(0) * self.spacing
    }

    /// Returns a row that contains only each node's vertical line, padded up to the text column.
    /// The row leaves space for a label even if the diagram has only one node.
    fn empty_row(&self) -> Vec<char> {
        let lanes = self.nodes.len().max(1);
        let is_lane =
            |column: usize| column.is_multiple_of(self.spacing) && column / self.spacing < lanes;
        let width = (lanes - 1).max(1) * self.spacing + 3;
        (0..width).map(|column| if is_lane(column) { '│' } else { ' ' }).collect()
    }
}

/// Draws a symbol on a lane, with its label if that fits. Returns whether the label was drawn.
fn draw_symbol(cells: &mut [char], column: usize, symbol: char, label: &str) -> bool {
    draw(cells, column, &symbol.to_string());

    let fits = column + label.chars().count() + 4 <= cells.len();
    if fits {
        draw(cells, column + 1, &format!(" {label} "));
    }
    fits
}

/// Draws an arrow between two lanes, with its label if that fits. Returns whether the label was
/// drawn.
fn draw_arrow(cells: &mut [char], from: usize, to: usize, label: &str) -> bool {
    let left = from.min(to);
    let length = from.abs_diff(to);
    let shaft = "─".repeat(length.saturating_sub(2));
    draw(cells, left, &if from < to { format!("├{shaft}▶│") } else { format!("│◀{shaft}┤") });

    let fits = label.chars().count() + 5 <= length;
    if fits {
        draw(cells, left + if from < to { 2 } else { 3 }, &format!(" {label} "));
    }
    fits
}

fn draw(cells: &mut [char], column: usize, text: &str) {
    for (cell, symbol) in cells.iter_mut().skip(column).zip(text.chars()) {
        *cell = symbol;
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Builds a trace from steps of the form `[node, kind, peer, label, detail]`.
    fn trace(nodes: usize, steps: &[[&str; 5]]) -> TraceBody {
        let step = |(index, [node, kind, peer, label, detail]): (usize, &[&str; 5])| {
            let peer = Some(peer).filter(|peer| !peer.is_empty());
            json!({
                "at_us": index * 1_100, "node": node, "kind": kind, "peer": peer, "label": label,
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
        let expected = [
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
        assert_eq!(render_diagram(&trace(3, &STEPS)).lines().collect::<Vec<_>>(), expected);
    }

    #[test]
    fn any_number_of_lanes_keeps_all_labels() {
        for nodes in 0..40 {
            let text = render_diagram(&trace(nodes, &STEPS));
            assert!(STEPS.iter().all(|step| text.contains(step[3])), "{text}");
            assert!(
                nodes > 10 || text.lines().all(|line| line.chars().count() <= DIAGRAM_COLUMNS),
                "{text}"
            );
        }
    }
}
