//! Finds the end of a JSON record as its bytes arrive, even if the record is broken or oversized.
//!
//! A record ends where its brackets close. serde_json could find that place only in a valid record
//! that fits into memory, and would have to start over for every chunk. It therefore sees a record
//! once, after we have counted the brackets.
//!
//! The brackets of a line that was cut short never close, so it would swallow all later lines:
//!
//! ```text
//! {"key": "a", "value":
//! {"key": "b", "value": 2}    a record, or the value of `a`?
//! {"key": "c", "value": 3}    no object can begin here, so `a` is broken
//! ```
//!
//! If a broken record still does not close within [`LOOKAHEAD_BYTES`], we reject its first line and
//! read the others again. Lines that are indented further than the record always belong to it.

/// How long we wait for the brackets of a broken record to close, which would show that the objects
/// on its lines are nested.
pub(super) const LOOKAHEAD_BYTES: usize = 64 * 1024;
/// The most consecutive lines with nested objects that are read again. This keeps the time linear.
const NESTED_LINES_MAX: usize = 16;
/// The longest record whose buffer grows step by step.
const GRADUAL_GROWTH_BYTES_MAX: usize = 8 * 1024 * 1024;

/// A place in the file.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Position {
    pub(super) line_breaks: u64,
    /// The amount of whitespace at the start of the line.
    indent: usize,
    pub(super) is_past_indent: bool,
}

impl Position {
    pub(super) fn advance(&mut self, byte: u8) {
        if byte == b'\n' {
            *self = Self { line_breaks: self.line_breaks + 1, ..Self::default() };
        } else if byte.is_ascii_whitespace() && !self.is_past_indent {
            self.indent += 1;
        } else {
            self.is_past_indent = true;
        }
    }
}

/// The part of a record that has arrived.
#[derive(Debug, Default)]
pub(super) struct PartialRecord {
    pub(super) text: Vec<u8>,
    /// Whether the start of `text` was dropped.
    pub(super) is_too_long: bool,
    /// Whether the record's later lines have been returned to the input.
    pub(super) was_cut_short: bool,
    pub(super) start: Position,
    /// The position of the last byte other than whitespace.
    pub(super) end: Position,
    pub(super) syntax: Syntax,
    pub(super) restart: Option<Restart>,
}

/// The line on which the next record begins, if this one turns out to be cut short.
#[derive(Debug, Default)]
pub(super) struct Restart {
    /// Where the line begins in the record's text.
    pub(super) offset: usize,
    pub(super) position: Position,
    /// Where the record would end.
    pub(super) record_end: Position,
    pub(super) is_field_value: bool,
    /// The offset of the first line that cannot continue the record.
    pub(super) broken_at: Option<usize>,
    /// How many lines in a row began with an object that may be nested, and the last one's depth.
    nested_lines: usize,
    nested_depth: usize,
}

impl PartialRecord {
    /// Appends a byte. An oversized record is dropped, except for lines that may be read again.
    pub(super) fn push(&mut self, byte: u8, position: Position, bytes_max: usize) {
        if self.text.len() >= bytes_max {
            self.is_too_long = true;
            self.restart.take_if(|restart| restart.offset == 0);
            self.text = match &mut self.restart {
                Some(restart) => self.text.split_off(std::mem::take(&mut restart.offset)),
                None => Vec::new(),
            };
        }

        self.reserve(1, bytes_max);
        self.text.push(byte);
        self.syntax.scan(byte);
        if self.syntax.depth == 0 {
            self.restart = None;
        }
        if !byte.is_ascii_whitespace() {
            self.end = position;
        }
    }

    /// Within a string, appends the plain text at the start of `input`, and returns its length.
    pub(super) fn push_string_text(&mut self, input: &[u8], bytes_max: usize) -> usize {
        if !self.syntax.in_string || self.syntax.in_escape {
            return 0;
        }

        let input = &input[..input.len().min(bytes_max.saturating_sub(self.text.len()))];
        let end = input.iter().position(|byte| matches!(byte, b'"' | b'\\' | b'\n'));
        let length = end.unwrap_or(input.len());
        self.reserve(length, bytes_max);
        self.text.extend_from_slice(&input[..length]);
        length
    }

    /// Gives a very long record its full capacity at once, because every later step would copy it.
    /// The OS commits physical pages only when they are first written.
    fn reserve(&mut self, extra_bytes: usize, bytes_max: usize) {
        if self.text.len() + extra_bytes > self.text.capacity().max(GRADUAL_GROWTH_BYTES_MAX) {
            // If this fails, the buffer can still grow step by step.
            let _ = self.text.try_reserve_exact(bytes_max.saturating_sub(self.text.len()));
        }
    }

    /// If `byte` begins a line that could be the next record, notes whether it fits into this one.
    pub(super) fn inspect_line_start(&mut self, byte: u8, position: Position) {
        let is_line_start = !position.is_past_indent && !byte.is_ascii_whitespace();
        if !is_line_start || position.indent > self.start.indent {
            return;
        }

        let Syntax { depth, last_byte, has_junk, .. } = self.syntax;
        let restart = self.restart.get_or_insert(Restart {
            offset: self.text.len(),
            position,
            record_end: self.end,
            is_field_value: byte == b'{' && last_byte == b':',
            ..Restart::default()
        });
        if has_junk || (byte == b'{' && !self.syntax.expects_value()) {
            restart.broken_at.get_or_insert(self.text.len());
            restart.nested_lines = 0;
        } else if byte == b'{' {
            // Unlike the elements of an array, JSON lines have no commas between them.
            let is_next_element = last_byte == b',' && depth == restart.nested_depth;
            restart.nested_depth = depth;
            restart.nested_lines += 1;
            if is_next_element || restart.nested_lines > NESTED_LINES_MAX {
                self.restart = None;
            }
        }
    }

    /// Whether the record begins as an object with a quoted field name.
    pub(super) fn begins_with_field(&self) -> bool {
        self.text.strip_prefix(b"{").is_some_and(|rest| rest.trim_ascii_start().starts_with(b"\""))
    }

    /// Whether the record has text outside its object, and contains a byte order mark.
    pub(super) fn has_stray_byte_order_mark(&self) -> bool {
        let mark = "\u{feff}".as_bytes();
        self.syntax.has_junk && self.text.windows(mark.len()).any(|bytes| bytes == mark)
    }

    /// Whether the record is broken, and has had `lookahead_bytes` more in which to close.
    pub(super) fn is_cut_short(&self, lookahead_bytes: usize) -> bool {
        let broken_at = self.restart.as_ref().and_then(|restart| restart.broken_at);
        broken_at
            .is_some_and(|at| self.syntax.depth == 0 || self.text.len() - at >= lookahead_bytes)
    }
}

/// Just enough JSON syntax to match a record's brackets.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Syntax {
    /// The number of open objects and arrays.
    pub(super) depth: usize,
    /// One bit for each of the innermost 64 brackets, which is set for an object.
    open_objects: u64,
    in_string: bool,
    in_escape: bool,
    /// The last byte other than whitespace and the contents of strings.
    last_byte: u8,
    pub(super) has_unclosed_string: bool,
    /// Whether the record has text outside its object, or its brackets cannot be trusted.
    has_junk: bool,
}

impl Syntax {
    fn scan(&mut self, byte: u8) {
        if self.in_string {
            // A string cannot span lines, so a missing quote hides the brackets of one line only.
            self.has_unclosed_string |= byte == b'\n';
            self.in_string = byte != b'\n' && (byte != b'"' || self.in_escape);
            self.in_escape = byte == b'\\' && !self.in_escape;
            return;
        }
        if byte.is_ascii_whitespace() {
            return;
        }

        self.has_junk |= self.depth == 0 && !matches!(byte, b'{' | b',');
        self.last_byte = byte;
        match byte {
            b'"' => self.in_string = true,
            b'{' | b'[' => {
                self.depth += 1;
                self.open_objects = (self.open_objects << 1) | u64::from(byte == b'{');
            }
            b'}' | b']' => {
                self.depth = self.depth.saturating_sub(1);
                self.open_objects >>= 1;
                self.has_junk |= self.depth == 0 && self.has_unclosed_string;
            }
            _ => {}
        }
    }

    fn expects_value(self) -> bool {
        let in_array = self.open_objects & 1 == 0;
        self.last_byte == b':' || (in_array && matches!(self.last_byte, b'[' | b','))
    }

    /// Whether `byte` is the first one after the record. Outside an array, a record with junk
    /// takes its line and all that are indented further, because it may have closed too early.
    pub(super) fn ends_before(&self, byte: u8, in_array: bool, is_json_lines: bool) -> bool {
        match byte {
            _ if self.depth > 0 => false,
            b'\n' => in_array || !self.has_junk,
            _ if self.in_string => false,
            _ if in_array => !self.has_junk || matches!(byte, b',' | b']'),
            // A line that has lost its start may begin within a nested array.
            _ if is_json_lines && self.last_byte == b',' => false,
            _ => !self.has_junk && matches!(byte, b'{' | b'['),
        }
    }
}
