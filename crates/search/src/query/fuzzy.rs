//! Finds the words within an edit distance in a sorted dictionary, while skipping most others.
//!
//! Libraries build a whole Levenshtein automaton first, which for three edits takes longer than
//! this search, and they don't say where in the dictionary to continue.

/// Returns `None` if `term` is within `distance` edits of `word`. Otherwise, returns a greater
/// string before which no later term is.
pub(crate) fn skip(word: &str, distance: usize, term: &[u8]) -> Option<Vec<u8>> {
    let successor = || Some([term, &[0]].concat());
    let Ok(text) = str::from_utf8(term) else { return successor() };
    // The distance of each prefix of the word from the part of the term that has been read.
    let mut edits = Vec::from_iter(0..=word.chars().count());
    for (at, character) in text.char_indices() {
        if edits.iter().all(|edits| *edits >= distance) {
            // No edit is left, so the rest of the term must be one of these suffixes of the word.
            let (prefix, rest) = term.split_at(at);
            let starts = word.char_indices().zip(&edits).filter(|(_, edits)| **edits == distance);
            let suffixes = starts.map(|((start, _), _)| &word.as_bytes()[start..]);
            // UTF-8 never contains the byte 255.
            let next = suffixes.filter(|suffix| *suffix >= rest).min().unwrap_or(&[u8::MAX]);
            return (next != rest).then(|| [prefix, next].concat());
        }
        let mut diagonal = edits[0];
        edits[0] += 1;
        for (before, expected) in word.chars().enumerate() {
            let replaced = diagonal + usize::from(character != expected);
            diagonal = edits[before + 1];
            edits[before + 1] = replaced.min(diagonal + 1).min(edits[before] + 1);
        }
    }
    if edits[edits.len() - 1] <= distance { None } else { successor() }
}
