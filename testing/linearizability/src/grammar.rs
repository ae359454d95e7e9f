//! Parses a value into the writes that produced it.
//!
//! A value consists of a base, written by the last `Put` (empty if the key was absent), and the
//! tokens appended since. If no token is a prefix of another one, the bytes after a base can be
//! split into tokens in at most one way. So if a value has only one possible base, one sequence of
//! writes explains it, and each of its tokens was appended to exactly the bytes before it.

use std::mem;

/// The building blocks of values: bases, which were put, and tokens, which were appended.
pub(super) struct Grammar<'a> {
    /// The tokens, sorted, each with the index of its append. No token is empty or a prefix of
    /// another one.
    tokens: Vec<(&'a [u8], usize)>,
    /// Sorted, without duplicates.
    bases: Vec<Base<'a>>,
}

struct Base<'a> {
    bytes: &'a [u8],
    /// Index of the longest other base that is a prefix of this one.
    parent: Option<usize>,
}

impl<'a> Grammar<'a> {
    /// Creates a grammar from appended tokens, each with the index of its append, and the values of
    /// puts. Returns `None` if tokens can't be told apart: two are equal, one is a prefix of
    /// another, or one is empty.
    pub(super) fn new(mut tokens: Vec<(&'a [u8], usize)>, mut puts: Vec<&'a [u8]>) -> Option<Grammar<'a>> {
        tokens.sort_unstable();
        // In sorted order, the tokens that begin with another token directly follow that token.
        let distinct = tokens.windows(2).all(|pair| !pair[1].0.starts_with(pair[0].0));
        if !distinct || tokens.first().is_some_and(|(bytes, _)| bytes.is_empty()) {
            return None;
        }
        puts.push(b"");
        puts.sort_unstable();
        puts.dedup();
        let mut bases: Vec<Base<'a>> = Vec::with_capacity(puts.len());
        for bytes in puts {
            let mut parent = bases.len().checked_sub(1);
            while let Some(index) = parent
                && !bytes.starts_with(bases[index].bytes)
            {
                parent = bases[index].parent;
            }
            bases.push(Base { bytes, parent });
        }
        Some(Grammar { tokens, bases })
    }

    /// Lengths of all bases with which `value` begins, longest first.
    fn base_lens(&self, value: &[u8]) -> impl Iterator<Item = usize> {
        // Any base that is a prefix of `value` is also a prefix of the last base that isn't greater
        // than `value`.
        let above = self.bases.partition_point(|base| base.bytes <= value);
        let mut next = above.checked_sub(1);
        std::iter::from_fn(move || {
            let base = &self.bases[next?];
            next = base.parent;
            Some(base.bytes)
        })
        .filter(move |bytes| value.starts_with(bytes))
        .map(<[u8]>::len)
    }

    /// The token at the start of `rest`. There is at most one.
    fn token_at(&self, rest: &[u8]) -> Option<(&'a [u8], usize)> {
        let above = self.tokens.partition_point(|(bytes, _)| *bytes <= rest);
        let candidate = self.tokens[above.checked_sub(1)?];
        rest.starts_with(candidate.0).then_some(candidate)
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Parse {
    /// There is one parse: see [`Parser::base_len`] and [`Parser::tokens`].
    Unique {
        /// Number of tokens at the start that are the same as in the previous value. 0 if the
        /// values have different bases.
        kept: usize,
    },
    Ambiguous,
    /// The writes can't produce this value.
    Impossible,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Token {
    /// Index of the operation that appended the token.
    pub(super) append: usize,
    /// End of the token within the value.
    end: usize,
}

/// Parses one value after another. A value usually extends the previous one, so the parser reuses
/// their common tokens.
pub(super) struct Parser<'g, 'a> {
    grammar: &'g Grammar<'a>,
    previous: &'a [u8],
    base_len: usize,
    tokens: Vec<Token>,
}

impl<'g, 'a> Parser<'g, 'a> {
    pub(super) fn new(grammar: &'g Grammar<'a>) -> Parser<'g, 'a> {
        Parser { grammar, previous: b"", base_len: 0, tokens: Vec::new() }
    }

    /// Length of the last parsed value's base.
    pub(super) fn base_len(&self) -> usize {
        self.base_len
    }

    /// The last parsed value's tokens.
    pub(super) fn tokens(&self) -> &[Token] {
        &self.tokens
    }

    pub(super) fn parse(&mut self, value: &'a [u8]) -> Parse {
        let common_len = common_prefix_len(self.previous, value);
        let mut old = mem::take(&mut self.tokens);
        let old_base_len = mem::replace(&mut self.base_len, 0);
        self.previous = b"";
        let mut found = None;
        for base_len in self.grammar.base_lens(value) {
            let mut tokens = Vec::new();
            if base_len == old_base_len && base_len <= common_len {
                tokens = mem::take(&mut old);
                tokens.truncate(tokens.partition_point(|token| token.end <= common_len));
            }
            let kept = tokens.len();
            if !self.split(value, base_len, &mut tokens) {
                continue;
            }
            if found.is_some() {
                return Parse::Ambiguous;
            }
            found = Some((base_len, tokens, kept));
        }
        let Some((base_len, tokens, kept)) = found else { return Parse::Impossible };
        (self.base_len, self.tokens, self.previous) = (base_len, tokens, value);
        Parse::Unique { kept: if base_len == old_base_len { kept } else { 0 } }
    }

    /// Splits the part of `value` after `tokens` into more tokens. Returns `false` if that's
    /// impossible.
    fn split(&self, value: &[u8], base_len: usize, tokens: &mut Vec<Token>) -> bool {
        let mut end = tokens.last().map_or(base_len, |token| token.end);
        while end < value.len() {
            let Some((bytes, append)) = self.grammar.token_at(&value[end..]) else { return false };
            end += bytes.len();
            tokens.push(Token { append, end });
        }
        true
    }
}

pub(super) fn common_prefix_len(a: &[u8], b: &[u8]) -> usize {
    const STRIDE: usize = 256;
    let strides =
        a.as_chunks::<STRIDE>().0.iter().zip(b.as_chunks::<STRIDE>().0).take_while(|(a, b)| a == b).count();
    let start = strides * STRIDE;
    start + a[start..].iter().zip(&b[start..]).take_while(|(a, b)| a == b).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn grammar<'a>(tokens: &[&'a str], puts: &[&'a str]) -> Option<Grammar<'a>> {
        let tokens = tokens.iter().enumerate().map(|(op, token)| (token.as_bytes(), op)).collect();
        Grammar::new(tokens, puts.iter().map(|put| put.as_bytes()).collect())
    }

    fn appends(parser: &Parser) -> Vec<usize> {
        parser.tokens().iter().map(|token| token.append).collect()
    }

    #[test]
    fn indistinguishable_tokens_do_not_form_a_grammar() {
        assert!(grammar(&["ab", "cd"], &[]).is_some());
        assert!(grammar(&["ab", "ab"], &[]).is_none());
        assert!(grammar(&["ab", "x", "abc"], &[]).is_none());
        assert!(grammar(&["ab", ""], &[]).is_none());
    }

    #[test]
    fn a_value_is_parsed_into_base_and_tokens() {
        let grammar = grammar(&["<1>", "<2>", "<3>"], &["p", "pq"]).unwrap();
        let mut parser = Parser::new(&grammar);
        assert_eq!(parser.parse(b"pq<2><1>"), Parse::Unique { kept: 0 });
        assert_eq!((parser.base_len(), appends(&parser)), (2, vec![1, 0]));
        assert_eq!(parser.parse(b"pq<2><3>"), Parse::Unique { kept: 1 });
        assert_eq!((parser.base_len(), appends(&parser)), (2, vec![1, 2]));
        assert_eq!(parser.parse(b"p<2>"), Parse::Unique { kept: 0 });
        assert_eq!((parser.base_len(), appends(&parser)), (1, vec![1]));
        assert_eq!(parser.parse(b"<2>"), Parse::Unique { kept: 0 });
        assert_eq!((parser.base_len(), appends(&parser)), (0, vec![1]));
        assert_eq!(parser.parse(b"<2"), Parse::Impossible);
        assert_eq!(parser.parse(b"q<2>"), Parse::Impossible);
        assert_eq!(parser.parse(b""), Parse::Unique { kept: 0 });
    }

    #[test]
    fn a_value_that_was_put_and_appended_is_ambiguous() {
        let grammar = grammar(&["<1>", "<2>"], &["<1>"]).unwrap();
        let mut parser = Parser::new(&grammar);
        assert_eq!(parser.parse(b"<1><2>"), Parse::Ambiguous);
        assert_eq!(parser.parse(b"<2>"), Parse::Unique { kept: 0 });
    }

    #[test]
    fn the_common_prefix_is_exact_around_strides() {
        for len in [0, 1, 255, 256, 257, 512, 700] {
            let a = vec![7; len];
            assert_eq!(common_prefix_len(&a, &a), len);
            for at in [0, len / 2, len.saturating_sub(1)] {
                let mut b = a.clone();
                if let Some(byte) = b.get_mut(at) {
                    *byte = 8;
                    assert_eq!(common_prefix_len(&a, &b), at);
                }
            }
        }
    }
}
