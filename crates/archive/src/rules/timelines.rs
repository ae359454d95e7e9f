//! Chooses the timeline for a target.

use std::collections::BTreeMap;

use super::{Catalog, Object, Plan, Refusal, Target, Timeline, Window};

/// An older timeline that ends less than this before the newest one may still be growing.
const RIVAL_MS: u64 = 120_000;

/// The objects of one shard's archive.
#[derive(Debug, Default)]
pub struct Timelines(BTreeMap<Timeline, Catalog>);

impl Timelines {
    pub fn new(objects: impl IntoIterator<Item = Object>) -> Timelines {
        let mut groups: BTreeMap<Timeline, Vec<Object>> = BTreeMap::new();
        for object in objects {
            groups.entry(object.timeline).or_default().push(object);
        }
        Timelines(groups.into_iter().map(|(timeline, objects)| (timeline, Catalog::new(objects))).collect())
    }

    /// Lists an archive that may be growing. `list` returns all objects, except perhaps for some
    /// that are stored or deleted during the call.
    ///
    /// A directory is listed in no order, so a listing may have a new segment without the one
    /// before it. The next listing has that one, but may have new holes after it.
    pub fn list<E>(mut list: impl FnMut() -> Result<Vec<Object>, E>) -> Result<Vec<Object>, E> {
        let objects = list()?;
        if Timelines::new(objects.iter().copied()).iter().all(|(_, catalog)| catalog.gaps().is_empty()) {
            return Ok(objects);
        }
        let newest = objects.iter().map(Object::position).max();
        Ok(list()?
            .into_iter()
            .filter(|object| Some((object.timeline, object.first.index)) <= newest)
            .collect())
    }

    /// The timelines, oldest first.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (Timeline, &Catalog)> {
        self.0.iter().map(|(timeline, catalog)| (*timeline, catalog))
    }

    pub fn newest(&self) -> Option<(Timeline, &Catalog)> {
        self.iter().next_back()
    }

    pub fn are_several(&self) -> bool {
        self.0.len() > 1
    }

    /// Plans a restore in the only timeline that has the target. A target after all of them is in
    /// the newest.
    pub fn plan(&self, target: Target) -> Result<Plan, Refusal> {
        let (newest, catalog) = self.newest().ok_or(Refusal::NoBase)?;
        let has_target = |(timeline, _): &(Timeline, Window)| self.0[timeline].covers(target);
        let mut choices: Vec<_> = self.spans().filter(has_target).collect();
        if let Some(span) = catalog.span().filter(|span| choices.is_empty() && target.follows(span.first)) {
            let since_ms = span.first.unix_ms.max(catalog.end_ms().saturating_sub(RIVAL_MS));
            let is_rival = |timeline| timeline == newest || self.0[&timeline].end_ms() > since_ms;
            choices.extend(self.spans().filter(|(timeline, _)| is_rival(*timeline)));
        }
        match choices[..] {
            [(timeline, _)] => self.0[&timeline].plan(target),
            [_, _, ..] => Err(Refusal::Timelines(choices)),
            [] => match self.spans().filter(|(_, span)| target.follows(span.last)).last() {
                // The time was set back since that timeline's first base.
                Some((timeline, _)) if timeline == newest => catalog.plan(target),
                Some(earlier) => Err(self.break_after(earlier)),
                None => {
                    Err(self.spans().next().map_or(Refusal::NoBase, |(_, span)| Refusal::TooOld(span.first)))
                }
            },
        }
    }

    /// Describes each place after the oldest base where moments can't be restored.
    pub fn gaps(&self) -> Vec<Refusal> {
        let mut gaps = Vec::new();
        for (timeline, span) in self.spans() {
            gaps.extend(self.0[&timeline].gaps());
            gaps.extend(self.0[&timeline].fork().map(Refusal::Forked));
            if self.newest().is_some_and(|(newest, _)| newest > timeline) {
                gaps.push(self.break_after((timeline, span)));
            }
        }
        gaps
    }

    /// The first and the last moment of each timeline that has a base.
    pub fn spans(&self) -> impl Iterator<Item = (Timeline, Window)> {
        self.iter().filter_map(|(timeline, catalog)| Some((timeline, catalog.span()?)))
    }

    fn break_after(&self, (timeline, span): (Timeline, Window)) -> Refusal {
        let after = self.spans().find(|(later, _)| *later > timeline);
        Refusal::Break {
            before: (timeline, span.last),
            after: after.map(|(later, span)| (later, span.first)),
        }
    }
}
