//! Commands on sorted sets.

use std::collections::BTreeMap;

use bytes::Bytes;
use pontoon_kv::Reply;

use super::{Call, Expected, NoReply, Value, count, parse, positions, texts};

type Scored = Vec<(Bytes, f64)>;

impl Call<'_> {
    pub(super) fn sorted_set_command(&mut self) -> Expected {
        let (name, args) = (self.name, self.args);
        let key = &args[0];
        Ok(match (name, &args[1..]) {
            ("zadd" | "zincrby", _) => self.add_scores()?,
            ("zrem", members) => {
                let set = self.scores(key)?;
                count(members.iter().filter_map(|member| set.remove(member)).count())
            }
            ("zcard", []) => count(self.scores(key)?.len()),
            ("zscore", [member]) => score(self.scores(key)?.get(member)),
            ("zmscore", members) => {
                let set = self.scores(key)?;
                Reply::Array(members.iter().map(|member| score(set.get(member))).collect())
            }
            ("zrank" | "zrevrank", [member]) => {
                let all = self.in_order(key, name == "zrevrank")?;
                all.iter().position(|(other, _)| other == member).map_or(Reply::Nil, count)
            }
            ("zpopmin" | "zpopmax", wanted) => {
                let most = wanted.first().map_or(Ok(1), |wanted| parse(wanted))?;
                let mut taken = self.in_order(key, name == "zpopmax")?;
                taken.truncate(most);
                self.remove_members(key, &taken)?;
                match pairs(&taken) {
                    pairs if wanted.is_empty() || pairs.is_empty() => {
                        Reply::Array(pairs.into_iter().flat_map(|(member, score)| [member, score]).collect())
                    }
                    pairs => Reply::Pairs(pairs),
                }
            }
            ("zcount" | "zlexcount", _) => count(self.select(0)?.len()),
            ("zremrangebyrank" | "zremrangebyscore" | "zremrangebylex", _) => {
                let removed = self.select(0)?;
                self.remove_members(key, &removed)?;
                count(removed.len())
            }
            ("zrangestore", _) => {
                let selected = self.select(1)?;
                self.replace(key, Value::SortedSet(selected.iter().cloned().collect()));
                count(selected.len())
            }
            _ if name.contains("range") && self.has(3, "WITHSCORES") => Reply::Pairs(pairs(&self.select(0)?)),
            _ if name.contains("range") => {
                Reply::Array(texts(self.select(0)?.iter().map(|(member, _)| member)))
            }
            _ => return Err(NoReply::NoOpinion),
        })
    }

    /// `ZADD key [NX|XX] [GT|LT] [CH] [INCR] {score member}`
    fn add_scores(&mut self) -> Expected {
        let args = self.args;
        let first = 1 + args[1..].iter().take_while(|arg| parse::<f64>(arg).is_err()).count();
        let [nx, xx, gt, lt, ch, incr] = ["NX", "XX", "GT", "LT", "CH", "INCR"]
            .map(|name| args[1..first].iter().any(|option| super::is(option, name)));
        if nx && (gt || lt) {
            return Err(NoReply::Error);
        }
        let (increments, set) = (incr || self.name == "zincrby", self.scores(&args[0])?);
        let (len, mut changed, mut last) = (set.len(), 0, None);
        for [number, member] in args[first..].as_chunks().0 {
            let old = set.get(member).copied();
            let new = parse::<f64>(number)? + old.filter(|_| increments).unwrap_or(0.0);
            if new.is_nan() && !nx {
                return Err(NoReply::Error);
            }
            let sets = old.map_or(!xx, |old| !nx && (!gt || new > old) && (!lt || new < old));
            last = sets.then_some(new);
            changed += usize::from(sets && set.insert(member.clone(), new) != Some(new));
        }
        Ok(if increments { score(last.as_ref()) } else { count(if ch { changed } else { set.len() - len }) })
    }

    /// Members in the range of a command such as `ZRANGE`, whose key is the argument `at`.
    fn select(&mut self, at: usize) -> Result<Scored, NoReply> {
        let (name, args) = (self.name, self.args);
        let is_reversed = name.contains("rev") || self.has(at + 3, "REV");
        let by_bytes = name.contains("lex") || self.has(at + 3, "BYLEX");
        let by_score = name.contains("score") || name == "zcount" || self.has(at + 3, "BYSCORE");
        let mut all = self.in_order(&args[at], is_reversed)?;
        let (min, max) =
            if is_reversed { (&args[at + 2], &args[at + 1]) } else { (&args[at + 1], &args[at + 2]) };
        if by_score {
            let (min, max) = (score_bound(min)?, score_bound(max)?);
            all.retain(|(_, score)| {
                (*score > min.0 || min.1 && *score == min.0) && (*score < max.0 || max.1 && *score == max.0)
            });
        } else if by_bytes {
            if all.windows(2).any(|pair| pair[0].1 != pair[1].1) {
                return Err(NoReply::NoOpinion);
            }
            let is_within = |member: &[u8], bound: &[u8], open: u8, side| match bound {
                [b'[', other @ ..] if member == other => true,
                [b'[' | b'(', other @ ..] => member.cmp(other) == side,
                _ => bound[0] == open,
            };
            all.retain(|(member, _)| {
                is_within(member, min, b'-', std::cmp::Ordering::Greater)
                    && is_within(member, max, b'+', std::cmp::Ordering::Less)
            });
        } else {
            all = all[positions(&args[at + 1], &args[at + 2], all.len())?].to_vec();
        }
        if let Some([skipped, most, ..]) = self.option(at + 3, "LIMIT") {
            let [skipped, most] = [skipped, most].map(|number| parse(number).unwrap_or(usize::MAX));
            all = all.into_iter().skip(skipped).take(most).collect();
        }
        Ok(all)
    }

    fn in_order(&mut self, key: &Bytes, is_reversed: bool) -> Result<Scored, NoReply> {
        let mut all: Scored =
            self.scores(key)?.iter().map(|(member, score)| (member.clone(), *score)).collect();
        // The sort is stable, so members with the same score stay in byte order.
        all.sort_by(|one, other| one.1.partial_cmp(&other.1).expect("no score is NaN"));
        if is_reversed {
            all.reverse();
        }
        Ok(all)
    }

    fn remove_members(&mut self, key: &Bytes, members: &Scored) -> Result<(), NoReply> {
        let set = self.scores(key)?;
        for (member, _) in members {
            set.remove(member);
        }
        Ok(())
    }

    fn scores(&mut self, key: &Bytes) -> Result<&mut BTreeMap<Bytes, f64>, NoReply> {
        let Value::SortedSet(set) = self.value(key, Value::SortedSet(BTreeMap::new())) else {
            return Err(NoReply::Error);
        };
        Ok(set)
    }
}

/// Parses a bound. Returns the score, and whether it belongs to the range.
fn score_bound(text: &[u8]) -> Result<(f64, bool), NoReply> {
    Ok((parse(text.strip_prefix(b"(").unwrap_or(text))?, !text.starts_with(b"(")))
}

fn score(score: Option<&f64>) -> Reply {
    score.map_or(Reply::Nil, |score| Reply::Double((*score).into()))
}

fn pairs(members: &Scored) -> Vec<(Reply, Reply)> {
    members.iter().map(|(member, number)| (Reply::Bytes(member.clone()), score(Some(number)))).collect()
}
