//! A model of a disk with a volatile cache, and of the directories that a power cut can leave.
//!
//! An `fsync` or `fdatasync` of a file makes its bytes and its size durable, but not its name. An
//! `fsync` of a directory makes its names durable, but not the contents of its files. After a power
//! cut, all other changes may or may not survive:
//!
//! - Each sector of 512 bytes has its contents after any of the writes since the last sync. The
//!   same goes for the size of the file. If the size is newer than the bytes, they are zeros. (A
//!   sector is written as a whole, so a later write to it includes earlier ones.)
//! - Each change of a directory's names is there or not, in any combination, but changes of the
//!   same name keep their order. A rename is atomic. The contents of a renamed file may still be
//!   missing.
//! - A move to another directory is atomic too, and is durable once its target has been synced.
//!
//! The model assumes no order between files, between directories, or between names and contents:
//! POSIX guarantees none.

use std::{
    borrow::Cow,
    collections::BTreeMap,
    ffi::OsString,
    fmt, fs,
    path::{Path, PathBuf},
};

use crate::{common::Rng, history::Said};

/// Number of a file or directory, in the order of creation.
pub type NodeId = usize;

/// The directory that contains all others.
pub const ROOT: NodeId = 0;

/// A change to the disk, or a server event between two changes.
#[derive(Debug, Clone)]
pub enum Step {
    Create { directory: NodeId, name: OsString, node: NodeId, is_directory: bool },
    Remove { directory: NodeId, name: OsString },
    Rename { directory: NodeId, from: OsString, to: OsString },
    Move(Move),
    Write { file: NodeId, offset: u64, bytes: Vec<u8> },
    Resize { file: NodeId, length: u64 },
    Sync { node: NodeId },
    Say(Said),
}

/// A rename from one directory to another. Each place is a directory and a name.
#[derive(Debug, Clone)]
pub struct Move {
    pub from: (NodeId, OsString),
    pub to: (NodeId, OsString),
    pub node: NodeId,
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Step::Write { file, offset, bytes } => {
                write!(f, "write of {} bytes at {offset} of file {file}", bytes.len())
            }
            other => write!(f, "{other:?}"),
        }
    }
}

/// A disk with a volatile cache.
#[derive(Clone)]
pub struct Disk {
    nodes: Vec<Node>,
    unsynced_moves: Vec<Move>,
}

#[derive(Clone)]
enum Node {
    File { durable: Vec<u8>, changes: Vec<Change> },
    Directory { durable: Names, changes: Vec<Renaming> },
}

/// An unsynced change to a file.
#[derive(Clone)]
enum Change {
    Write { offset: usize, bytes: Vec<u8> },
    Resize { length: usize },
}

type Names = BTreeMap<OsString, NodeId>;

/// Directory entry changes that happen atomically: one, or two for a rename.
type Renaming = Vec<(OsString, Option<NodeId>)>;

/// Directories and files after a power cut.
pub type Image = BTreeMap<PathBuf, Option<Vec<u8>>>;

/// The unsynced changes that survive a power cut.
#[derive(Debug, Clone)]
pub enum Luck {
    Nothing,
    Everything,
    /// All changes to names, but none to contents.
    Names,
    /// All changes to contents, but none to names.
    Contents,
    /// Everything except a sector of the first of several writes to a file, because a disk may
    /// reorder writes.
    Hole,
    Random(Rng),
}

const SECTOR_BYTES: usize = 512;
const PAGE_BYTES: usize = 4096;

impl Disk {
    /// The disk after these steps.
    pub fn after(steps: &[Step]) -> Disk {
        let root = Node::Directory { durable: Names::new(), changes: Vec::new() };
        let mut disk = Disk { nodes: vec![root], unsynced_moves: Vec::new() };
        steps.iter().for_each(|step| disk.step(step));
        disk
    }

    /// Applies a step.
    pub fn step(&mut self, step: &Step) {
        match step {
            Step::Create { directory, name, node, is_directory } => {
                assert_eq!(*node, self.nodes.len(), "nodes are numbered");
                self.nodes.push(match is_directory {
                    true => Node::Directory { durable: Names::new(), changes: Vec::new() },
                    false => Node::File { durable: Vec::new(), changes: Vec::new() },
                });
                self.name(*directory, vec![(name.clone(), Some(*node))]);
            }
            Step::Remove { directory, name } => self.name(*directory, vec![(name.clone(), None)]),
            Step::Rename { directory, from, to } => {
                let node = self.names(*directory, &mut Luck::Everything)[from];
                self.name(*directory, vec![(from.clone(), None), (to.clone(), Some(node))]);
            }
            Step::Write { file, offset, bytes } => {
                self.change(*file, Change::Write { offset: *offset as usize, bytes: bytes.clone() });
            }
            Step::Resize { file, length } => {
                self.change(*file, Change::Resize { length: *length as usize });
            }
            Step::Move(moved) => self.unsynced_moves.push(moved.clone()),
            Step::Sync { node } => {
                self.sync(*node);
                self.persist_moves(|moved| moved.to.0 == *node);
            }
            Step::Say(_) => {}
        }
    }

    fn persist_moves(&mut self, chosen: impl FnMut(&mut Move) -> bool) {
        for Move { from, to, node } in self.unsynced_moves.extract_if(.., chosen) {
            for ((directory, name), node) in [(from, None), (to, Some(node))] {
                let Node::Directory { durable, changes } = &mut self.nodes[directory] else {
                    panic!("a file has no names")
                };
                changes.iter_mut().for_each(|renaming| renaming.retain(|(changed, _)| *changed != name));
                durable.remove(&name);
                durable.extend(node.map(|node| (name, node)));
            }
        }
    }

    fn name(&mut self, directory: NodeId, renaming: Renaming) {
        let Node::Directory { changes, .. } = &mut self.nodes[directory] else {
            panic!("a file has no names")
        };
        changes.push(renaming);
    }

    fn change(&mut self, file: NodeId, change: Change) {
        let Node::File { changes, .. } = &mut self.nodes[file] else { panic!("a directory has no bytes") };
        changes.push(change);
    }

    fn sync(&mut self, node: NodeId) {
        match &mut self.nodes[node] {
            Node::File { durable, changes } => {
                *durable = left(durable, changes, &mut Luck::Everything);
                changes.clear();
            }
            Node::Directory { .. } => {
                let names = self.names(node, &mut Luck::Everything);
                self.nodes[node] = Node::Directory { durable: names, changes: Vec::new() };
            }
        }
    }

    /// The directories and files after a power cut.
    pub fn image(&self, luck: &mut Luck) -> Image {
        let mut image = Image::new();
        let mut disk = Cow::Borrowed(self);
        if !self.unsynced_moves.is_empty() {
            disk.to_mut().persist_moves(|_| match luck {
                Luck::Nothing | Luck::Contents => false,
                Luck::Everything | Luck::Names | Luck::Hole => true,
                Luck::Random(random) => random.below(2) == 0,
            });
        }
        disk.add_directory(ROOT, Path::new(""), luck, &mut image);
        image
    }

    /// Translates `steps`, which were recorded on a `copy` with the same names, to the numbers that
    /// their files and directories have on this disk.
    pub fn renumber(&self, copy: &Disk, steps: &[Step]) -> Vec<Step> {
        let mut numbers = BTreeMap::new();
        let mut pending = vec![(ROOT, ROOT)];
        while let Some((theirs, ours)) = pending.pop() {
            numbers.insert(theirs, ours);
            if matches!(self.nodes[ours], Node::Directory { .. }) {
                let names = self.names(ours, &mut Luck::Everything);
                let copied = copy.names(theirs, &mut Luck::Everything);
                pending.extend(copied.into_iter().map(|(name, node)| (node, names[&name])));
            }
        }
        let mut steps = steps.to_vec();
        for step in &mut steps {
            let nodes = match step {
                Step::Create { directory, node, .. } => vec![directory, node],
                Step::Remove { directory, .. } | Step::Rename { directory, .. } => vec![directory],
                Step::Move(Move { from, to, node }) => vec![&mut from.0, &mut to.0, node],
                Step::Write { file, .. } | Step::Resize { file, .. } => vec![file],
                Step::Sync { node } => vec![node],
                Step::Say(_) => Vec::new(),
            };
            for node in nodes {
                *node =
                    numbers.get(node).copied().unwrap_or_else(|| *node - copy.nodes.len() + self.nodes.len());
            }
        }
        steps
    }

    fn add_directory(&self, directory: NodeId, path: &Path, luck: &mut Luck, image: &mut Image) {
        for (name, node) in self.names(directory, luck) {
            let path = path.join(name);
            match &self.nodes[node] {
                Node::File { durable, changes } => {
                    image.insert(path, Some(left(durable, changes, luck)));
                }
                Node::Directory { .. } => {
                    image.insert(path.clone(), None);
                    self.add_directory(node, &path, luck, image);
                }
            }
        }
    }

    /// The names in a directory after a power cut.
    fn names(&self, directory: NodeId, luck: &mut Luck) -> Names {
        let Node::Directory { durable, changes } = &self.nodes[directory] else {
            panic!("a file has no names")
        };
        let mut names = durable.clone();
        let kept_in_eight = match luck {
            Luck::Nothing | Luck::Contents => 0,
            Luck::Everything | Luck::Names | Luck::Hole => 8,
            Luck::Random(random) => [0, 2, 4, 6, 8][random.below(5) as usize],
        };
        let mut lost: Vec<&OsString> = Vec::new();
        for renaming in changes {
            let kept = match luck {
                Luck::Random(random) => random.below(8) < kept_in_eight,
                _ => kept_in_eight == 8,
            };
            if !kept || renaming.iter().any(|(name, _)| lost.contains(&name)) {
                lost.extend(renaming.iter().map(|(name, _)| name));
                continue;
            }
            for (name, node) in renaming {
                match node {
                    Some(node) => names.insert(name.clone(), *node),
                    None => names.remove(name),
                };
            }
        }
        names
    }
}

/// The contents of a file after a power cut.
fn left(durable: &[u8], changes: &[Change], luck: &mut Luck) -> Vec<u8> {
    let all = changes.len();
    let random = match luck {
        Luck::Nothing | Luck::Names => return compose(durable, changes, 0, |_| 0),
        Luck::Everything | Luck::Contents => return compose(durable, changes, all, |_| all),
        Luck::Hole => {
            let hole = hole(changes);
            return compose(durable, changes, all, |sector| if Some(sector) == hole { 0 } else { all });
        }
        Luck::Random(random) => random,
    };
    let any = |random: &mut Rng| random.below(all as u64 + 1) as usize;
    let size = any(random);
    match random.below(6) {
        0 => compose(durable, changes, 0, |_| 0),
        1 => compose(durable, changes, all, |_| all),
        2 => compose(durable, changes, size, |_| size),
        3 => compose(durable, changes, size, |_| any(random)),
        4 => {
            let pages: BTreeMap<usize, usize> =
                (0..longest(durable, changes).div_ceil(PAGE_BYTES)).map(|page| (page, any(random))).collect();
            compose(durable, changes, size, |sector| pages[&(sector * SECTOR_BYTES / PAGE_BYTES)])
        }
        _ => {
            // Tears the last write at a random offset.
            let cut = match changes.last() {
                Some(Change::Write { offset, bytes }) => {
                    offset + random.below(bytes.len() as u64 + 1) as usize
                }
                _ => 0,
            };
            let size = if random.below(2) == 0 { all } else { all.saturating_sub(1) };
            compose(durable, changes, size, |sector| {
                if (sector + 1) * SECTOR_BYTES <= cut { all } else { all.saturating_sub(1) }
            })
        }
    }
}

/// The sector in the middle of the first write, if there are several writes.
fn hole(changes: &[Change]) -> Option<usize> {
    let mut writes = changes.iter().filter_map(|change| match change {
        Change::Write { offset, bytes } => Some(offset + bytes.len() / 2),
        Change::Resize { .. } => None,
    });
    let middle = writes.next()?;
    writes.next().map(|_| middle / SECTOR_BYTES)
}

/// Combines the contents of a file: its size after `size_changes`, and each sector after the number
/// of changes that `sector_changes` returns.
fn compose(
    durable: &[u8],
    changes: &[Change],
    size_changes: usize,
    sector_changes: impl FnMut(usize) -> usize,
) -> Vec<u8> {
    let mut bytes = durable.to_vec();
    bytes.resize(longest(durable, changes), 0);
    let versions: Vec<usize> = (0..bytes.len().div_ceil(SECTOR_BYTES)).map(sector_changes).collect();
    let (mut size, mut length) = (durable.len(), durable.len());
    // Start of the bytes that a lost truncation would have removed. Later writes to them are lost,
    // too.
    let mut placed = usize::MAX;
    for (number, change) in changes.iter().enumerate() {
        match change {
            Change::Write { offset, bytes: written } => {
                let end = (offset + written.len()).min(placed);
                let mut from = *offset;
                while from < end {
                    let sector = from / SECTOR_BYTES;
                    let to = end.min((sector + 1) * SECTOR_BYTES);
                    if versions[sector] > number {
                        bytes[from..to].copy_from_slice(&written[from - offset..to - offset]);
                    }
                    from = to;
                }
                length = length.max(offset + written.len());
            }
            Change::Resize { length: new } => {
                if *new < length && number < size_changes {
                    bytes[*new..].fill(0);
                } else if *new < length {
                    placed = placed.min(*new);
                }
                length = *new;
            }
        }
        if number < size_changes {
            size = length;
        }
    }
    bytes.truncate(size);
    bytes
}

/// Maximum length of the file after any of the changes.
fn longest(durable: &[u8], changes: &[Change]) -> usize {
    let end = |change: &Change| match change {
        Change::Write { offset, bytes } => offset + bytes.len(),
        Change::Resize { length } => *length,
    };
    changes.iter().map(end).fold(durable.len(), usize::max)
}

/// Writes the image to a directory.
pub fn restore(image: &Image, directory: &Path) {
    for (path, contents) in image {
        let path = directory.join(path);
        match contents {
            None => fs::create_dir(path).expect("a directory is made"),
            Some(bytes) => fs::write(path, bytes).expect("a file is written"),
        }
    }
}

/// Reads a directory as an image.
pub fn image_of(directory: &Path) -> Image {
    let mut image = Image::new();
    let mut directories = vec![directory.to_owned()];
    while let Some(path) = directories.pop() {
        for entry in fs::read_dir(&path).expect("the directory is readable") {
            let path = entry.expect("an entry").path();
            let contents = path.is_file().then(|| fs::read(&path).expect("the file is readable"));
            image.insert(path.strip_prefix(directory).expect("below the directory").to_owned(), contents);
            directories.extend(path.is_dir().then_some(path));
        }
    }
    image
}
