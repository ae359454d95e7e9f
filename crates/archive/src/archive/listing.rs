//! The one way to list an archive. So the archiver's check sees the same objects as a restore.

use pontoon_cli_support::terminal::failure::Failure;
use pontoon_kv::Index;

use super::Archive;
use crate::{
    args::now_ms,
    rules::{Kind, Object, Target, Timeline, Timelines},
};

/// The objects of a shard, from some base on.
#[derive(Default)]
pub(crate) struct Listing {
    /// The oldest base, even if the listing begins later.
    pub(crate) oldest: Option<Object>,
    objects: Vec<Object>,
    /// The objects whose size isn't the one in their names.
    pub(crate) resized: Vec<Object>,
    /// The addresses of objects whose names no archiver writes.
    pub(crate) strangers: Vec<String>,
}

impl Listing {
    /// The timelines for a reader that can use only some of the objects.
    pub(crate) fn timelines(&self, is_usable: impl Fn(&Object) -> bool) -> Timelines {
        Timelines::new(
            self.objects.iter().map(|object| if is_usable(object) { *object } else { object.as_end() }),
        )
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.objects.is_empty()
    }

    /// Names each object that has a wrong size.
    pub(crate) fn corruption(&self, archive: &Archive) -> impl Iterator<Item = Failure> {
        let reason = "it's cut off or changed: its size isn't the one in its name";
        self.resized.iter().map(move |object| archive.refuse(object, reason))
    }
}

impl Archive {
    /// Lists the objects from the last usable base before a target on, and all later timelines.
    ///
    /// That saves requests. It also skips the names that retention has deleted, after too many of
    /// which some stores end a listing.
    pub(crate) fn list(
        &self,
        target: Target,
        is_usable: impl Fn(&Object) -> bool,
    ) -> Result<Listing, Failure> {
        // Only a wrong clock has shown a future time, and that may have been between any two bases.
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

    /// The oldest base. Only retention makes that a later one.
    pub(crate) fn oldest(&self) -> Result<Option<Object>, Failure> {
        Ok(self.bases(&mut Listing::default())?.first().copied())
    }

    /// Lists the bases, except for references to a state that the parent's retention has deleted.
    fn bases(&self, listing: &mut Listing) -> Result<Vec<Object>, Failure> {
        let mut bases = Vec::new();
        for base in self.scan(Kind::Base, None, listing)? {
            let is_kept = match base.parent {
                None => true,
                // A parent has the lower slots. So not even wrong names form a cycle.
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

    /// Lists one directory, and adds its oddities to `listing`.
    fn scan(
        &self,
        kind: Kind,
        from: Option<(Timeline, Index)>,
        listing: &mut Listing,
    ) -> Result<Vec<Object>, Failure> {
        let prefix = format!("{}/", self.shard);
        let after = from.map(|position| format!("{prefix}{}", kind.name_before(position)));
        let (mut objects, mut is_old) = (Vec::new(), false);
        let mut visit = |path: &str, bytes| {
            let name = path.strip_prefix(&prefix).unwrap_or_default();
            match Object::parse(name) {
                Some(object) if self.timeline.is_some_and(|only| only != object.timeline) => {}
                Some(object) => {
                    objects.push(object);
                    listing.resized.extend((object.bytes != bytes).then_some(object));
                }
                None if Object::is_of_old_format(name) => is_old = true,
                None => listing.strangers.push(format!("{}/{path}", self.location)),
            }
        };
        let listed = self.store.list(&format!("{prefix}{}", kind.directory()), after.as_deref(), &mut visit);
        listed.map_err(|error| self.location.unusable(error))?;
        if is_old {
            return Err(self.location.unusable(
                "the archive has format 1, and this program knows format 2: read it with the version that has \
                 written it, and give the archiver a new URL",
            ));
        }
        objects.sort_by_key(Object::position);
        Ok(objects)
    }
}
