//! Navigation within canonical text. Other input gives meaningless results, but never panics.

use std::{borrow::Cow, iter, ops::Range};

use super::DEPTH_MAX;

/// A value inside canonical text.
#[derive(Debug, Clone, Copy)]
pub struct Node<'t> {
    /// An element's text, or a member's `"name":value`.
    pub entry: &'t [u8],
    /// Length of the name and the colon. 0 for all but members.
    label_len: usize,
    /// Offset of the entry in the root's text.
    pub(crate) offset: usize,
    /// Number of arrays and objects around the value.
    pub(crate) depth: usize,
    /// Number of children that the text omits at its start, and at its end. Only the root of an
    /// excerpt omits any.
    pub(crate) omitted: (usize, usize),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Type {
    Null,
    Boolean,
    Number,
    String,
    Array,
    Object,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Number {
    /// Fits into an `i64` or a `u64`.
    Integer(i128),
    /// Always finite.
    Float(f64),
}

impl<'t> Node<'t> {
    /// Returns the root of a canonical text.
    pub fn new(text: &'t [u8]) -> Node<'t> {
        Node { entry: text, label_len: 0, offset: 0, depth: 0, omitted: (0, 0) }
    }

    /// Returns a node for another value at the same depth.
    pub(crate) fn with_text(self, text: &[u8]) -> Node<'_> {
        Node { depth: self.depth, omitted: self.omitted, ..Node::new(text) }
    }

    /// The value's text.
    pub fn text(self) -> &'t [u8] {
        &self.entry[self.label_len..]
    }

    /// A member's name, in quotes. Empty for other nodes.
    pub fn name(self) -> &'t [u8] {
        &self.entry[..self.label_len.saturating_sub(1)]
    }

    /// Offset of the value in the root's text.
    pub(crate) fn start(self) -> usize {
        self.offset + self.label_len
    }

    pub(crate) fn end(self) -> usize {
        self.offset + self.entry.len()
    }

    pub(crate) fn kind(self) -> Type {
        match self.text().first() {
            Some(b'{') => Type::Object,
            Some(b'[') => Type::Array,
            Some(b'"') => Type::String,
            Some(b't' | b'f') => Type::Boolean,
            Some(b'-' | b'0'..=b'9') => Type::Number,
            _ => Type::Null,
        }
    }

    /// Whether the value is an array or an object.
    pub fn is_container(self) -> bool {
        matches!(self.kind(), Type::Array | Type::Object)
    }

    /// The text between the brackets or quotes.
    pub(crate) fn inside(self) -> &'t [u8] {
        if let [_, inside @ .., _] = self.text() { inside } else { &[] }
    }

    /// Iterates over the elements or members in order, in time linear in their length.
    pub fn children(self) -> impl Iterator<Item = Node<'t>> {
        let mut rest = if self.is_container() { self.inside() } else { &[] };
        let has_names = self.kind() == Type::Object;
        iter::from_fn(move || {
            rest.first()?;
            let label_len = if has_names { label_len(rest) } else { 0 };
            let entry = &rest[..label_len + value_len(&rest[label_len..])];
            let offset = self.end() - 1 - rest.len();
            rest = rest.get(entry.len() + 1..).unwrap_or_default();
            Some(Node { entry, label_len, offset, depth: self.depth + 1, omitted: (0, 0) })
        })
    }

    /// Number of children, including the omitted ones.
    pub(crate) fn len(self) -> usize {
        self.omitted.0 + self.children().count() + self.omitted.1
    }

    pub(crate) fn number(self) -> Option<Number> {
        if self.kind() != Type::Number {
            return None;
        }
        let text = str::from_utf8(self.text()).ok()?;
        text.parse().map(Number::Integer).or_else(|_| text.parse().map(Number::Float)).ok()
    }

    /// Returns the entry with all object members sorted by name, for order-insensitive comparison.
    pub fn sorted(self) -> Vec<u8> {
        let sorted = match self.kind() {
            Type::Array => enclose(b'[', self.children().map(Node::sorted)),
            Type::Object => {
                let mut members: Vec<_> = self.children().collect();
                members.sort_unstable_by_key(|member| member.name());
                enclose(b'{', members.into_iter().map(Node::sorted))
            }
            _ => return self.entry.to_vec(),
        };
        [&self.entry[..self.label_len], &sorted].concat()
    }
}

impl Number {
    pub(crate) fn to_f64(self) -> f64 {
        match self {
            Number::Integer(number) => number as f64,
            Number::Float(number) => number,
        }
    }

    pub(crate) fn to_i64(self) -> Option<i64> {
        if let Number::Integer(number) = self { number.try_into().ok() } else { None }
    }

    /// Appends the shortest text that reads back as this number, such as `2`, `2.0` or `1e20`.
    pub(crate) fn write(self, out: &mut Vec<u8>) {
        match self {
            Number::Integer(number) => out.extend(itoa::Buffer::new().format(number).as_bytes()),
            Number::Float(number) => out.extend(ryu::Buffer::new().format(number).as_bytes()),
        }
    }
}

/// Joins `parts` into an array or object that opens with `bracket`. Each part holds zero or more
/// comma-separated entries.
pub fn enclose(bracket: u8, parts: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Vec<u8> {
    let mut text = vec![bracket];
    for part in parts.into_iter().filter(|part| !part.as_ref().is_empty()) {
        text.reserve(part.as_ref().len() + 2);
        if text.len() > 1 {
            text.push(b',');
        }
        text.extend_from_slice(part.as_ref());
    }
    text.push(if bracket == b'[' { b']' } else { b'}' });
    text
}

/// Returns the characters of a string in quotes, as UTF-8.
pub fn unquote(text: &[u8]) -> Cow<'_, [u8]> {
    match text.contains(&b'\\') {
        true => serde_json::from_slice::<String>(text).unwrap_or_default().into_bytes().into(),
        false => Node::new(text).inside().into(),
    }
}

/// Length of the value with which a text begins.
pub(crate) fn value_len(text: &[u8]) -> usize {
    measure(text).0
}

/// Number of levels of arrays and objects in a value.
pub(crate) fn depth(text: &[u8]) -> usize {
    measure(text).1
}

/// Length of the name and the colon with which a member's text begins.
pub(crate) fn label_len(member: &[u8]) -> usize {
    member.len().min(string_len(member) + 1)
}

/// Finds the arrays and objects of more than `bytes_max` bytes, in the order of their starts.
pub(crate) fn long_containers(text: &[u8], bytes_max: usize) -> Vec<Range<usize>> {
    let mut at = 0;
    let mut starts = Vec::new();
    let mut found = Vec::new();
    while at < text.len() && starts.len() <= DEPTH_MAX {
        match text[at] {
            b'"' => at += string_len(&text[at..]) - 1,
            b'[' | b'{' => starts.push(at),
            b']' | b'}' => {
                if let Some(start) = starts.pop()
                    && at - start >= bytes_max
                {
                    found.push(start..at + 1);
                }
            }
            _ => {}
        }
        at += 1;
    }
    found.sort_unstable_by_key(|range| range.start);
    found
}

#[inline]
fn measure(text: &[u8]) -> (usize, usize) {
    let mut at = 0;
    let mut open = 0;
    let mut deepest = 0;
    while at < text.len() {
        match text[at] {
            b'"' => at += string_len(&text[at..]) - 1,
            b'[' | b'{' => {
                open += 1;
                deepest = open.max(deepest);
            }
            b',' | b']' | b'}' if open == 0 => break,
            b']' | b'}' => open -= 1,
            _ => {}
        }
        at += 1;
    }
    (at, deepest)
}

/// Length of the string with which a text begins, including its quotes.
pub(super) fn string_len(text: &[u8]) -> usize {
    let mut at = 1;
    while at < text.len() {
        match text[at] {
            b'"' => return at + 1,
            b'\\' => at += 2,
            _ => at += 1,
        }
    }
    text.len()
}
