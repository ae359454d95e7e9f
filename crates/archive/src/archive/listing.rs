//! Lists an archive. All readers share this code, so the archiver's self-check sees exactly the
//! objects that a restore would.

use pontoon_archive_rules::{Kind, Object, Target, Timeline, Timelines};
use pontoon_cli_support::terminal::failure::Failure;
use pontoon_kv::Index;

use super::Archive;
use crate::args::now_ms;

/// A shard's objects, starting from a base backup.
#[derive(Default)]
pub(crate) struct Listing {
    /// The oldest base, even if the listing begins later.
    pub(crate) oldest: Option<Object>,
    objects: Vec<Object>,
    /// Objects whose actual size differs from the size in their name.
    pub(crate) resized: Vec<Object>,
    /// URLs of objects whose names aren't in the archive's format.
    pub(crate) unrecognized: Vec<String>,
}

impl Listing {
    /// Groups the objects into timelines, treating unusable objects as end markers.
    pub(crate) fn timelines(&self, is_usable: impl Fn(&Object) -> bool) -> Timelines {
        Timelines::new(
            self.objects.iter().map(|object| if is_usable(object) { *object } else { object.as_end() }),
        )
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.objects.is_empty()
    }

    /// Returns an error for each object with the wrong size.
    pub(crate) fn corruption(&self, archive: &Archive) -> impl Iterator<Item = Failure> {
        let reason = "it is truncated or modified: its size doesn't match its name";
        self.resized.iter().map(move |object| archive.refuse(object, reason))
    }
}

impl Archive {
    /// Lists the objects from the last usable base backup before `target` onward, including all
    /// later timelines.
    ///
    /// Starting there saves requests. It also skips the key range deleted by retention, which
    /// matters because some stores cut a listing short after too many deleted keys.
    pub(crate) fn list(
        &self,
        target: Target,
        is_usable: impl Fn(&Object) -> bool,
    ) -> Result<Listing, Failure> {
        // A future time can only come from an incorrect clock, so it may lie between any two bases.
        let is_future = matches!(target, Target::Until(unix_ms) if unix_ms > now_ms());
        let mut listing = Listing::default();
        let objects = Timelines::list::<Failure>(|| {
            listing = Listing::default();
            let bases = self.bases(&mut listing)?;
            let is_early = |base: &&Object| base.timeline == bases[0].timeline && target.follows(base.last);
            let is_start = |base: &&Object| !is_future && is_usable(base) && !listing.resized.contains(base);
            let start = bases.iter().take_while(is_early).filter(is_start).last().or(bases.first());
            let from = start.map(Object::position);
            listing.oldest = bases.first().copied();
            // An archiver stores the log up to an end or a base first, so the log is listed last.
            let mut objects = bases;
            objects.extend(self.scan(Kind::End, from, &mut listing)?);
            objects.extend(self.scan(Kind::Log, from, &mut listing)?);
            objects.retain(|object| Some(object.position()) >= from);
            listing.resized.retain(|object| Some(object.position()) >= from);
            for object in objects.iter_mut().filter(|object| listing.resized.contains(object)) {
                *object = object.as_end();
            }
            Ok(objects)
        })?;
        Ok(Listing { objects, ..listing })
    }

    /// Lists the objects of a kind in order, at least from a position on.
    pub(crate) fn objects(
        &self,
        kind: Kind,
        from: Option<(Timeline, Index)>,
    ) -> Result<Vec<Object>, Failure> {
        self.scan(kind, from, &mut Listing::default())
    }

    /// Returns the oldest base backup, which only advances when retention deletes objects.
    pub(crate) fn oldest(&self) -> Result<Option<Object>, Failure> {
        Ok(self.bases(&mut Listing::default())?.first().copied())
    }

    /// Lists the bases, except for references to a state that the parent's retention has deleted.
    fn bases(&self, listing: &mut Listing) -> Result<Vec<Object>, Failure> {
        let mut bases = Vec::new();
        for base in self.scan(Kind::Base, None, listing)? {
            let is_kept = match base.parent {
                None => true,
                // A parent always has a lower id, so even invalid names can't cause a cycle.
                Some(parent) if parent >= self.shard.id => false,
                Some(parent) => {
                    let others = self.sibling(parent).bases(&mut Listing::default())?;
                    others.iter().any(|other| other.last.index <= base.first.index)
                }
            };
            bases.extend(is_kept.then_some(base));
        }
        Ok(bases)
    }

    /// Lists one directory, recording unrecognized and wrongly sized objects in `listing`.
    fn scan(
        &self,
        kind: Kind,
        from: Option<(Timeline, Index)>,
        listing: &mut Listing,
    ) -> Result<Vec<Object>, Failure> {
        let prefix = format!("{}/", self.shard);
        let after = from.map(|position| format!("{prefix}{}", kind.name_before(position)));
        let mut objects = Vec::new();
        let mut is_old = false;
        let mut visit = |path: &str, bytes| {
            let name = path.strip_prefix(&prefix).unwrap_or_default();
            match Object::parse(name) {
                Some(object) if self.timeline.is_some_and(|only| only != object.timeline) => {}
                Some(object) => {
                    objects.push(object);
                    listing.resized.extend((object.bytes != bytes).then_some(object));
                }
                None if Object::is_of_old_format(name) => is_old = true,
                None => listing.unrecognized.push(format!("{}/{path}", self.location)),
            }
        };
        let listed = self.store.list(&format!("{prefix}{}", kind.directory()), after.as_deref(), &mut visit);
        listed.map_err(|error| self.location.unusable(error))?;
        if is_old {
            return Err(self.location.unusable(format_args!(
                "the archive has format 1, but this binary supports format 2. An archiver needs a new URL. \
                 To restore the archive, {}",
                pontoon_kv::EARLIER_BUILD_ADVICE
            )));
        }
        objects.sort_by_key(Object::position);
        Ok(objects)
    }
}
