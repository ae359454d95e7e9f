//! Redis glob patterns, as used by `KEYS`, `SCAN` and `CONFIG GET`: `*`, `?`, `[a-c]`, `[^a]`, and
//! `\` to escape a character.

/// Maximum length of a pattern. A longer pattern could take minutes to match a single text.
pub const PATTERN_BYTES_MAX: usize = 4096;

/// Whether the whole text matches. A pattern that is too long or needs too many comparisons doesn't
/// match. Usual patterns need about one comparison for each byte.
pub fn matches(pattern: &[u8], text: &[u8]) -> bool {
    matches_counting(pattern, text, &mut 0)
}

/// Like [`matches()`], and adds the number of comparisons to `compared`.
pub(crate) fn matches_counting(pattern: &[u8], text: &[u8], compared: &mut u64) -> bool {
    const COMPARISONS_PER_BYTE: usize = 16;
    if pattern.len() > PATTERN_BYTES_MAX {
        return false;
    }
    let max = *compared + (COMPARISONS_PER_BYTE * (pattern.len() + text.len())) as u64;
    matches_within(pattern, text, compared, max)
}

/// Whether the pattern ends with a wildcard `*`, rather than with one that is escaped or in a
/// character class. If such a pattern matches a text, it also matches every extension of that text.
pub(crate) fn is_open_ended(pattern: &[u8]) -> bool {
    let mut at = 0;
    while at + 1 < pattern.len() {
        at += match_one(pattern, at, 0).0;
    }
    pattern.get(at) == Some(&b'*')
}

/// Whether the whole text matches. Adds the number of comparisons to `compared`. In the worst case,
/// each byte of the pattern is compared with each byte of the text. If `compared` exceeds `max`,
/// the pattern doesn't match.
pub fn matches_within(pattern: &[u8], text: &[u8], compared: &mut u64, max: u64) -> bool {
    let mut p = 0;
    let mut t = 0;
    // Where to continue after a mismatch: behind the last `*` in the pattern, and at this position
    // in the text.
    let mut retry = None;
    while t < text.len() {
        if pattern.get(p) == Some(&b'*') {
            p += 1;
            *compared += 1;
            retry = Some((p, t));
            continue;
        }
        let (element, is_match) = match_one(pattern, p, text[t]);
        *compared += element as u64;
        if *compared > max {
            return false;
        }
        if is_match {
            p += element;
            t += 1;
        } else if let Some((after, start)) = retry {
            retry = Some((after, start + 1));
            p = after;
            t = start + 1;
        } else {
            return false;
        }
    }
    let stars = pattern[p..].iter().take_while(|byte| **byte == b'*').count();
    *compared += stars as u64;
    p + stars == pattern.len()
}

/// Matches a byte with the pattern's element at position `at`. Returns the element's length, and
/// whether it matches. The end of the pattern matches nothing.
fn match_one(pattern: &[u8], at: usize, byte: u8) -> (usize, bool) {
    match pattern[at..] {
        [] => (0, false),
        [b'?', ..] => (1, true),
        [b'[', ..] => match_class(pattern, at, byte),
        [b'\\', escaped, ..] => (2, escaped == byte),
        [literal, ..] => (1, literal == byte),
    }
}

/// Matches a byte with the character class that begins at `start`, such as `[a-c]`. A class without
/// an end reaches to the end of the pattern.
fn match_class(pattern: &[u8], start: usize, byte: u8) -> (usize, bool) {
    let mut at = start + 1;
    let negated = pattern.get(at) == Some(&b'^');
    at += usize::from(negated);
    let mut found = false;
    loop {
        match &pattern[at.min(pattern.len())..] {
            [] => break,
            [b']', ..] => {
                at += 1;
                break;
            }
            [b'\\', escaped, ..] => {
                found |= *escaped == byte;
                at += 2;
            }
            [start, b'-', end, ..] => {
                found |= (*start.min(end)..=*start.max(end)).contains(&byte);
                at += 3;
            }
            [single, ..] => {
                found |= *single == byte;
                at += 1;
            }
        }
    }
    (at.min(pattern.len()) - start, found != negated)
}

#[cfg(test)]
mod tests {
    use super::matches;

    #[test]
    fn patterns_match_as_in_redis() {
        for (pattern, text, expected) in [
            ("save", "save", true),
            ("save", "saved", false),
            ("*", "", true),
            ("*y", "memory-policy", true),
            ("m*m*m*y", "maxmemory-policy", true),
            ("m*m*m*m*y", "maxmemory-policy", false),
            ("h?llo", "hello", true),
            ("h?llo", "hllo", false),
            ("h[ae]llo", "hallo", true),
            ("h[ae]llo", "hillo", false),
            ("h[^e]llo", "hallo", true),
            ("h[^e]llo", "hello", false),
            ("h[a-b]llo", "hbllo", true),
            ("h[b-a]llo", "hallo", true),
            ("h[a-b]llo", "hcllo", false),
            ("[\\]]", "]", true),
            ("\\*", "*", true),
            ("\\*", "x", false),
            ("[abc", "b", true),
            ("a\\", "a\\", true),
            ("", "", true),
            ("", "x", false),
        ] {
            assert_eq!(matches(pattern.as_bytes(), text.as_bytes()), expected, "{pattern} {text}");
        }
    }
}
