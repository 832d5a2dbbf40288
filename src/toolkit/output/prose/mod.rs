//! Parses CommonMark into a tree, which both the terminal and the console display.
//!
//! The tree is safe to display, whoever wrote its source: raw HTML becomes text, only web and mail
//! addresses become links, and control characters are replaced.

#[cfg(test)]
mod tests;

use std::cell::Cell;
use std::fmt;

use pulldown_cmark::{BrokenLink, Event, LinkType, Options, Parser, Tag};
use serde::Serialize;

/// Markup that is nested more deeply is reduced to its text, because the tree is walked recursively.
const DEPTH_MAX: usize = 24;
/// Each reference copies its address, so a small page could otherwise expand to gigabytes. The
/// references beyond this total remain text.
const REFERENCED_BYTES_MAX: usize = 1 << 20;
const LINK_SCHEMES: [&str; 3] = ["http://", "https://", "mailto:"];

/// Formatted text: either a series of blocks, or the contents of a single line.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct Prose(pub(super) Vec<ProseNode>);

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub(super) enum ProseNode {
    Text(String),
    Element {
        #[serde(flatten)]
        markup: Markup,
        children: Vec<ProseNode>,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "markup", rename_all = "kebab-case")]
pub(crate) enum Markup {
    Paragraph,
    Heading,
    Quote,
    /// A list, which is numbered if it has a `start`.
    List {
        start: Option<u64>,
    },
    Item,
    Rule,
    /// Lessons and the glossary use emphasis to mark glossary terms.
    Emphasis,
    Strong,
    Code,
    Link {
        url: String,
    },
    LineBreak,
}

impl Markup {
    /// Returns `None` for a tag of which only the contents are shown, such as an image.
    fn from_tag(tag: Tag<'_>) -> Option<Self> {
        Some(match tag {
            Tag::Paragraph | Tag::HtmlBlock | Tag::CodeBlock(_) => Self::Paragraph,
            Tag::Heading { .. } => Self::Heading,
            Tag::BlockQuote(_) => Self::Quote,
            Tag::List(start) => Self::List { start },
            Tag::Item => Self::Item,
            Tag::Emphasis => Self::Emphasis,
            Tag::Strong => Self::Strong,
            Tag::Link { link_type: LinkType::Email, dest_url, .. } => {
                Self::Link { url: format!("mailto:{dest_url}") }
            }
            Tag::Link { dest_url, .. } if can_be_followed(&dest_url) => {
                Self::Link { url: printable(&dest_url) }
            }
            _ => return None,
        })
    }
}

/// A relative link cannot be followed, because it refers to a file beside the source.
fn can_be_followed(url: &str) -> bool {
    let url = url.to_ascii_lowercase();
    LINK_SCHEMES.iter().any(|scheme| url.starts_with(scheme))
}

/// Replaces control characters, which an entity such as `&#27;` could otherwise send to a terminal.
fn printable(text: &str) -> String {
    text.replace(['\n', '\t'], " ").replace(char::is_control, "\u{fffd}")
}

/// Parses the parts of a page, whose links may be defined anywhere on that page.
#[derive(Default)]
pub(crate) struct ProseParser<'a> {
    page: Option<Parser<'a>>,
    /// The total size of the addresses that references have copied from the page.
    referenced_bytes: Cell<usize>,
}

impl<'a> ProseParser<'a> {
    pub(crate) fn for_page(page: &'a str) -> Self {
        Self { page: Some(Parser::new(page)), ..Self::default() }
    }

    pub(crate) fn blocks(&self, source: &str) -> Prose {
        let resolve = |link: BrokenLink<'_>| {
            let definitions = self.page.as_ref()?.reference_definitions();
            let url = &definitions.get(&link.reference)?.dest;
            let total = self.referenced_bytes.get() + url.len();
            if total > REFERENCED_BYTES_MAX {
                return None;
            }
            self.referenced_bytes.set(total);
            Some((url.to_string().into(), "".into()))
        };
        let mut events =
            Parser::new_with_broken_link_callback(source, Options::empty(), Some(resolve));
        Prose(read_nodes(&mut events, 0))
    }

    /// Parses text that cannot contain blocks, so that a leading `1.` or `>` is only text.
    pub(crate) fn line(&self, source: &str) -> Prose {
        // That is how CommonMark treats the text of a heading.
        match self.blocks(&format!("# {} #", source.replace('\n', " "))).0.pop() {
            Some(ProseNode::Element { children, .. }) => Prose(children),
            _ => Prose::default(),
        }
    }
}

/// Reads nodes up to the end of the enclosing element.
fn read_nodes<'a>(events: &mut impl Iterator<Item = Event<'a>>, depth: usize) -> Vec<ProseNode> {
    let mut nodes = Vec::new();
    // The number of open tags that have no element of their own.
    let mut ignored_tags = 0;

    while let Some(event) = events.next() {
        match event {
            Event::Start(tag) => match Markup::from_tag(tag) {
                Some(markup) if depth < DEPTH_MAX => {
                    nodes.push(ProseNode::new(markup, read_nodes(events, depth + 1)))
                }
                _ => ignored_tags += 1,
            },
            Event::End(_) if ignored_tags > 0 => ignored_tags -= 1,
            Event::End(_) => break,
            Event::Text(text) | Event::Html(text) | Event::InlineHtml(text) => {
                push_text(&mut nodes, &text);
            }
            Event::Code(code) => nodes.push(ProseNode::with_text(Markup::Code, &code)),
            Event::SoftBreak => push_text(&mut nodes, " "),
            Event::HardBreak => nodes.push(ProseNode::new(Markup::LineBreak, Vec::new())),
            Event::Rule => nodes.push(ProseNode::new(Markup::Rule, Vec::new())),
            // The other events belong to extensions, which are not enabled.
            _ => {}
        }
    }
    nodes
}

/// Joins adjacent texts, because the parser may split them in the middle of a word.
fn push_text(nodes: &mut Vec<ProseNode>, text: &str) {
    match nodes.last_mut() {
        Some(ProseNode::Text(last)) => last.push_str(&printable(text)),
        _ => nodes.push(ProseNode::Text(printable(text))),
    }
}

impl Prose {
    /// Parses a line of the program's own text. Use [`Self::literal`] for values and output.
    pub(crate) fn line(source: &str) -> Self {
        ProseParser::default().line(source)
    }

    /// Returns text in which no character has a special meaning.
    pub(crate) fn literal(text: &str) -> Self {
        Self(vec![ProseNode::Text(printable(text))])
    }

    pub(crate) fn code(text: &str) -> Self {
        Self(vec![ProseNode::with_text(Markup::Code, text)])
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn append(&mut self, mut other: Self) {
        self.0.append(&mut other.0);
    }

    /// Returns a copy that begins with `label` in bold, if possible in its first paragraph.
    pub(crate) fn with_label(&self, label: &str) -> Self {
        let mut nodes = self.0.clone();
        let line = match nodes.first_mut() {
            Some(ProseNode::Element { markup: Markup::Paragraph, children }) => children,
            _ => &mut nodes,
        };
        line.splice(
            ..0,
            [ProseNode::with_text(Markup::Strong, label), ProseNode::Text(" ".into())],
        );
        Self(nodes)
    }

    /// Returns a copy in which `replace` has been applied to each text and each address.
    pub(crate) fn map_texts(&self, replace: &impl Fn(&str) -> String) -> Self {
        Self(self.0.iter().map(|node| node.map_texts(replace)).collect())
    }

    /// Returns the text of each element that has this markup, in order.
    pub(crate) fn texts_with(&self, wanted: &Markup) -> Vec<String> {
        let mut texts = Vec::new();
        let mut unvisited = Vec::from_iter(self.0.iter().rev());
        while let Some(node) = unvisited.pop() {
            let ProseNode::Element { markup, children } = node else { continue };
            if markup == wanted {
                texts.push(plain_text(children));
            }
            unvisited.extend(children.iter().rev());
        }
        texts
    }

    pub(crate) fn plain_text(&self) -> String {
        plain_text(&self.0)
    }

    pub(crate) fn starts_with_heading(&self) -> bool {
        matches!(self.0.first(), Some(ProseNode::Element { markup: Markup::Heading, .. }))
    }

    pub(crate) fn starts_with_list(&self) -> bool {
        matches!(self.0.first(), Some(ProseNode::Element { markup: Markup::List { .. }, .. }))
    }
}

/// Writes the text on one line, keeping only the delimiters of code and emphasis.
impl fmt::Display for Prose {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let delimiter = |markup: &Markup| match markup {
            Markup::Code => "`",
            Markup::Emphasis => "*",
            _ => "",
        };
        f.write_str(&flatten(&self.0, delimiter))
    }
}

pub(super) fn plain_text(nodes: &[ProseNode]) -> String {
    flatten(nodes, |_| "")
}

fn flatten(nodes: &[ProseNode], delimiter: fn(&Markup) -> &'static str) -> String {
    let mut line = String::new();
    for node in nodes {
        match node {
            ProseNode::Text(text) => line.push_str(text),
            ProseNode::Element { markup, children } => {
                if !line.is_empty() && (node.is_block() || *markup == Markup::LineBreak) {
                    line.push(' ');
                }
                line.extend([delimiter(markup), &flatten(children, delimiter), delimiter(markup)]);
            }
        }
    }
    line
}

impl ProseNode {
    fn new(markup: Markup, children: Vec<Self>) -> Self {
        Self::Element { markup, children }
    }

    fn with_text(markup: Markup, text: &str) -> Self {
        Self::new(markup, vec![Self::Text(printable(text))])
    }

    pub(super) fn is_block(&self) -> bool {
        use Markup::{Heading, Item, List, Paragraph, Quote, Rule};
        matches!(
            self,
            Self::Element { markup: Paragraph | Heading | Quote | List { .. } | Item | Rule, .. }
        )
    }

    fn map_texts(&self, replace: &impl Fn(&str) -> String) -> Self {
        match self {
            Self::Text(text) => Self::Text(replace(text)),
            Self::Element { markup, children } => {
                let markup = match markup {
                    Markup::Link { url } => Markup::Link { url: replace(url) },
                    other => other.clone(),
                };
                Self::new(markup, children.iter().map(|child| child.map_texts(replace)).collect())
            }
        }
    }
}
