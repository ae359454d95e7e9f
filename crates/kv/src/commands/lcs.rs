//! `LCS`: the longest common subsequence of two strings.

use bytes::Bytes;

use crate::{Call, CommandError, Failure, FixedLimit, Reply, data::record::Stored, redis::argv::integer};

/// Maximum number of cells in the table that finds the subsequence. Redis allows eight times as
/// many.
const CELLS_MAX: u64 = 16 << 20;
const CELLS_PER_STEP: u64 = 1 << 7;

/// `LCS key key [LEN] [IDX] [MINMATCHLEN length] [WITHMATCHLEN]`
pub(super) fn lcs(call: &mut Call) -> Result<Reply, Failure> {
    let args = call.args();
    let mut texts = [Bytes::new(), Bytes::new()];
    let mut values = [None, None];
    for (value, key) in values.iter_mut().zip(args) {
        let not_strings = CommandError::new("ERR The specified keys must contain string values");
        *value = call.load(key)?.map(|head| head.into_string().map_err(|_| not_strings)).transpose()?;
    }
    let mut replies_length = false;
    let mut replies_matches = false;
    let mut min_length = 0;
    let mut with_length = false;
    let mut options = call.options(2);
    while let Some(option) = options.next() {
        match &*option {
            "len" => replies_length = true,
            "idx" => replies_matches = true,
            "withmatchlen" => with_length = true,
            "minmatchlen" => {
                let length = integer(options.value()?)?;
                min_length = length.max(0) as usize;
            }
            _ => return Err(CommandError::SYNTAX.into()),
        }
    }
    if replies_length && replies_matches {
        let text = "ERR If you want both the length and indexes, please just use IDX.";
        return Err(CommandError::new(text).into());
    }
    let cells = values.iter().map(|value| value.as_ref().map_or(0, Stored::len) + 1).product::<u64>();
    if cells > CELLS_MAX {
        let text = "ERR the values are too long for LCS: their lengths multiply to more than 16 million";
        return Err(FixedLimit::LcsCells.error(text).into());
    }
    call.spend(cells / CELLS_PER_STEP)?;
    for (text, value) in texts.iter_mut().zip(values.iter().flatten()) {
        *text = call.read(value, 0..value.len())?;
    }
    let common = Common::find(&texts[0], &texts[1]);
    Ok(if replies_matches {
        common.matches_reply(min_length, with_length)
    } else if replies_length {
        Reply::length(common.text.len() as u64)
    } else {
        Reply::Bytes(common.text.into())
    })
}

struct Common {
    text: Vec<u8>,
    /// Equal parts of both strings, the last one first.
    matches: Vec<Match>,
}

/// A part that is equal in both strings: its start in each, and its length.
struct Match {
    starts: [usize; 2],
    length: usize,
}

impl Common {
    /// Finds the longest common subsequence. Fills a table with its length for each pair of
    /// prefixes, and then walks back from the end.
    fn find(a: &[u8], b: &[u8]) -> Common {
        let width = b.len() + 1;
        let mut lengths = vec![0_u32; (a.len() + 1) * width];
        for i in 1..=a.len() {
            for j in 1..=b.len() {
                lengths[i * width + j] = if a[i - 1] == b[j - 1] {
                    lengths[(i - 1) * width + j - 1] + 1
                } else {
                    lengths[(i - 1) * width + j].max(lengths[i * width + j - 1])
                };
            }
        }
        let mut common = Common { text: Vec::new(), matches: Vec::new() };
        let mut i = a.len();
        let mut j = b.len();
        let mut is_open = false;
        while i > 0 && j > 0 {
            if a[i - 1] == b[j - 1] {
                i -= 1;
                j -= 1;
                common.text.push(a[i]);
                match common.matches.last_mut().filter(|_| is_open) {
                    Some(last) => *last = Match { starts: [i, j], length: last.length + 1 },
                    None => common.matches.push(Match { starts: [i, j], length: 1 }),
                }
                is_open = true;
            } else {
                is_open = false;
                if lengths[(i - 1) * width + j] > lengths[i * width + j - 1] { i -= 1 } else { j -= 1 }
            }
        }
        common.text.reverse();
        common
    }

    fn matches_reply(&self, min_length: usize, with_length: bool) -> Reply {
        let integer = |number: usize| Reply::Integer(number as i64);
        let matches = self.matches.iter().filter(|found| found.length >= min_length).map(|found| {
            let range = |start: usize| Reply::Array(vec![integer(start), integer(start + found.length - 1)]);
            let mut parts: Vec<Reply> = found.starts.into_iter().map(range).collect();
            parts.extend(with_length.then(|| integer(found.length)));
            Reply::Array(parts)
        });
        let name = |name: &'static str| Reply::Bytes(name.into());
        Reply::Map(vec![
            (name("matches"), Reply::Array(matches.collect())),
            (name("len"), integer(self.text.len())),
        ])
    }
}
