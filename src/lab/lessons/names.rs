//! Adapts the names in a lesson to the cluster on which it runs.
//!
//! Every cluster places keys differently, so an author cannot know which node will be a key's
//! fallback or proposer. A lesson is therefore written as if n1, n2 and so on had those roles in
//! order, and the learner sees the names of the nodes that really have them.

use super::lesson::{Challenge, Lesson, LessonCommand, LessonStep, NodeOrder};
use crate::rest::NodeName;
use crate::toolkit::output::prose::Prose;

impl NodeOrder {
    pub(super) fn renaming(self, homes: &[NodeName], fallbacks: &[NodeName]) -> Renaming {
        let mut nodes = Vec::from_iter(homes.iter().chain(fallbacks).map(NodeName::to_string));
        let sorted_count = match self {
            Self::Preference => 0,
            Self::HomesFirst => homes.len(),
            Self::Number => nodes.len(),
        };
        // Comparing the lengths first puts n9 before n10.
        nodes[..sorted_count].sort_by_key(|name| (name.len(), name.clone()));

        let nodes = (1..).map(|number| format!("n{number}")).zip(nodes).collect();
        Renaming { nodes, addresses: Vec::new() }
    }
}

/// Pairs each name that a lesson uses, for a node or an address, with the real one.
#[derive(Clone, Debug, Default)]
pub(crate) struct Renaming {
    pub(super) nodes: Vec<(String, String)>,
    pub(super) addresses: Vec<(String, String)>,
}

impl Renaming {
    /// Replaces whole words in a single pass, so that two nodes can swap their names.
    pub(crate) fn text(&self, text: &str) -> String {
        let mut result = String::new();
        let mut rest = text;
        while let Some(first) = rest.chars().next() {
            let is_word_start = !result.ends_with(char::is_alphanumeric);
            if is_word_start && let Some((real, after)) = self.split_name(rest) {
                result.push_str(real);
                rest = after;
            } else {
                result.push(first);
                rest = &rest[first.len_utf8()..];
            }
        }
        result
    }

    /// If `text` begins with a name, returns the real name and the remaining text.
    fn split_name<'a>(&self, text: &'a str) -> Option<(&str, &'a str)> {
        self.nodes.iter().chain(&self.addresses).find_map(|(written, real)| {
            let after = text.strip_prefix(written)?;
            (!after.starts_with(char::is_alphanumeric)).then_some((real.as_str(), after))
        })
    }

    pub(crate) fn prose(&self, prose: &Prose) -> Prose {
        prose.map_texts(&|text| self.text(text))
    }

    pub(crate) fn step(&self, step: &LessonStep) -> LessonStep {
        let mut step = step.clone();
        self.rename_all([&mut step.text, &mut step.why]);
        if let Some(question) = &mut step.question {
            self.rename_all(question.options.iter_mut().chain([&mut question.text]));
        }
        self.rename_commands(&mut step.commands);
        step
    }

    pub(crate) fn challenge(&self, challenge: &Challenge) -> Challenge {
        let mut challenge = challenge.clone();
        self.rename_all(challenge.hints.iter_mut().chain([&mut challenge.goal]));
        self.rename_commands(&mut challenge.solution);
        challenge
    }

    pub(crate) fn lesson(&self, lesson: &Lesson) -> Lesson {
        Lesson {
            steps: lesson.steps.iter().map(|step| self.step(step)).collect(),
            challenge: lesson.challenge.as_ref().map(|challenge| self.challenge(challenge)),
            end: self.prose(&lesson.end),
            ..lesson.clone()
        }
    }

    fn rename_commands(&self, commands: &mut [LessonCommand]) {
        // An address in a command may be a value, so the shell decides whether to replace it.
        let renaming = Self { nodes: self.nodes.clone(), addresses: Vec::new() };
        for LessonCommand { line, checks, .. } in commands {
            for text in checks.iter_mut().map(|check| &mut check.text).chain([line]) {
                *text = renaming.text(text);
            }
        }
    }

    fn rename_all<'a>(&self, texts: impl IntoIterator<Item = &'a mut Prose>) {
        for text in texts {
            *text = self.prose(text);
        }
    }
}

#[cfg(test)]
mod tests {
    use a3_types::NodeNum;

    use super::*;
    use crate::lab::lessons::lesson::parse;

    fn renaming(order: NodeOrder) -> Renaming {
        let homes = [10, 3, 1].map(|number| NodeNum(number).into());
        order.renaming(&homes, &[NodeNum(2).into()])
    }

    #[test]
    fn whole_names_are_replaced_once_in_the_given_order() {
        let text = "n1,n2 n3's `n4` n5 n12 én1";
        for (order, expected) in [
            (NodeOrder::Preference, "n10,n3 n1's `n2` n5 n12 én1"),
            (NodeOrder::HomesFirst, "n1,n3 n10's `n2` n5 n12 én1"),
            (NodeOrder::Number, "n1,n2 n3's `n10` n5 n12 én1"),
        ] {
            assert_eq!(renaming(order).text(text), expected);
        }
    }

    #[test]
    fn every_part_of_a_lesson_is_renamed() {
        let page = "# T\n<!-- timeline: k -->\nn4\n? n4\n- n4\n- no\n\t$ n4\n\t> n4\nn4\n\
            <!-- check: lost-write -->\nn4\n<details><summary>Hint</summary>n4</details>\n\
            <details><summary>Solution</summary>\n\t$ n4\nn4\n";

        let renamed = renaming(NodeOrder::Number).lesson(&parse(page).unwrap());
        assert_eq!(Ok(renamed), parse(&page.replace("n4", "n10")));
    }
}
