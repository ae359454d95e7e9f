//! Constraints on the order of one key's writes, derived from the values that reads returned.

use std::collections::HashMap;

use crate::{
    Evidence, Reason,
    content::{Content, Fragment},
    grammar::{Grammar, Parse, Parser},
    history::{Action, Response},
    problem::{Claim, Node},
};

/// Constraints on the order of one key's operations. `applied_to` and `returned` have one element
/// for each [`Claim`].
pub(super) struct Constraints {
    /// For each append that some read shows: the value before it.
    pub(super) applied_to: Vec<Option<Content>>,
    /// For each read: the value that it returned.
    pub(super) returned: Vec<Content>,
    /// The values that reads returned, their prefixes, and the values that `DeleteIf`s name.
    pub(super) nodes: Vec<Node>,
    pub(super) node_of: HashMap<Content, usize>,
}

impl Constraints {
    /// Returns `None` if several sequences of writes could have produced some value, because
    /// nothing is certain then.
    pub(super) fn of(claims: &[Claim<'_>]) -> Result<Option<Constraints>, Evidence> {
        let Some(grammar) = grammar(claims) else { return Ok(None) };
        let mut collector = Collector {
            claims,
            constraints: Constraints {
                applied_to: vec![None; claims.len()],
                returned: vec![Content::EMPTY; claims.len()],
                nodes: vec![Node::default()],
                node_of: HashMap::from([(Content::EMPTY, 0)]),
            },
            witnesses: vec![0; claims.len()],
            path: Vec::new(),
        };
        let mut parser = Parser::new(&grammar);
        let mut impossible = None;
        for (read, claim) in claims.iter().enumerate() {
            let Some((_, Response::Value(value))) = claim.returned else { continue };
            let Some(value) = value else {
                collector.constraints.nodes[0].reads += 1;
                continue;
            };
            match parser.parse(value) {
                Parse::Unique { kept } => collector.on_value(read, value, &parser, kept)?,
                Parse::Ambiguous => return Ok(None),
                Parse::Impossible => {
                    impossible.get_or_insert(claim.index);
                }
            }
        }
        if let Some(read) = impossible {
            return Err(Evidence::contradiction(Reason::NeverWritten, vec![read]));
        }
        for claim in claims {
            if let Action::DeleteIf(value) = claim.action {
                collector.node(Content::of(value));
            }
        }
        collector.count_sources();
        collector.check_successors()?;
        Ok(Some(collector.constraints))
    }
}

/// Returns the grammar of all written values. Returns `None` if some appended tokens can't be told
/// apart, or if a `DeleteIf` may name a value that consists of tokens.
fn grammar<'a>(claims: &[Claim<'a>]) -> Option<Grammar<'a>> {
    let mut tokens = Vec::new();
    let mut puts = Vec::new();
    let mut names_values = false;
    for (index, claim) in claims.iter().enumerate() {
        match claim.action {
            Action::Append(token) => tokens.push((token.as_ref(), index)),
            Action::Put(value) | Action::PutNew(value) => puts.push(value.as_ref()),
            Action::DeleteIf(_) => names_values = true,
            Action::Get | Action::Delete => {}
        }
    }
    if names_values && !tokens.is_empty() {
        return None;
    }
    Grammar::new(tokens, puts)
}

struct Collector<'c, 'a> {
    claims: &'c [Claim<'a>],
    constraints: Constraints,
    /// For each append in `applied_to`: the first read that shows it.
    witnesses: Vec<usize>,
    /// Prefixes of the last parsed value, one up to the end of each token.
    path: Vec<Content>,
}

impl Collector<'_, '_> {
    /// Records the value that a read returned. There must be only one way to split it into a base
    /// value and appends.
    fn on_value(&mut self, read: usize, value: &[u8], parser: &Parser, kept: usize) -> Result<(), Evidence> {
        self.path.truncate(kept);
        let mut content = match self.path.last() {
            Some(content) => *content,
            None => Content::of(&value[..parser.base_len()]),
        };
        self.node(content);
        for token in &parser.tokens()[kept..] {
            self.on_append(read, token.append, content)?;
            let Action::Append(bytes) = self.claims[token.append].action else {
                unreachable!("the grammar's tokens are those of appends")
            };
            content = content.then(&Fragment::of(bytes));
            self.node(content);
            self.path.push(content);
        }
        let node = self.node(content);
        self.constraints.nodes[node].reads += 1;
        self.constraints.returned[read] = content;
        Ok(())
    }

    /// Handles a read that shows `append` directly after the value `before`.
    fn on_append(&mut self, read: usize, append: usize, before: Content) -> Result<(), Evidence> {
        let claim = &self.claims[append];
        match self.constraints.applied_to[append] {
            Some(known) if known == before => return Ok(()),
            Some(_) => {
                let witness = self.claims[self.witnesses[append]].index;
                let culprits = vec![witness, self.claims[read].index, claim.index];
                return Err(Evidence::contradiction(Reason::Disagreement, culprits));
            }
            None => {}
        }
        let after_len = before.len + claim.action.written().map_or(0, |token| token.len() as u64);
        if claim.length().is_some_and(|length| length != after_len) {
            let culprits = vec![self.claims[read].index, claim.index];
            return Err(Evidence::contradiction(Reason::WrongLength, culprits));
        }
        self.constraints.applied_to[append] = Some(before);
        self.witnesses[append] = read;
        let node = self.node(before);
        self.constraints.nodes[node].successors.push(append);
        Ok(())
    }

    fn node(&mut self, content: Content) -> usize {
        let next = self.constraints.nodes.len();
        let node = *self.constraints.node_of.entry(content).or_insert(next);
        if node == next {
            self.constraints.nodes.push(Node::default());
        }
        node
    }

    /// Counts the puts and deletes that can produce each node's value.
    fn count_sources(&mut self) {
        for claim in self.claims {
            let content = match (claim.action, claim.returned) {
                (_, Some((_, Response::Removed(false) | Response::Added(false)))) => continue,
                (Action::Delete | Action::DeleteIf(_), _) => Content::EMPTY,
                (Action::Put(value) | Action::PutNew(value), _) => Content::of(value),
                (Action::Get | Action::Append(_), _) => continue,
            };
            if let Some(&node) = self.constraints.node_of.get(&content) {
                self.constraints.nodes[node].sources += 1;
            }
        }
    }

    /// Checks that a value that occurs n times has at most n different appends as successors.
    fn check_successors(&self) -> Result<(), Evidence> {
        for (index, node) in self.constraints.nodes.iter().enumerate() {
            let occurrences = if index == 0 { node.sources + 1 } else { node.sources.max(1) };
            if node.successors.len() > occurrences {
                let successors = &node.successors[..=occurrences];
                let appends = successors.iter().map(|&append| self.claims[append].index);
                let reads = successors.iter().map(|&append| self.claims[self.witnesses[append]].index);
                return Err(Evidence::contradiction(Reason::Disagreement, appends.chain(reads).collect()));
            }
        }
        Ok(())
    }
}
