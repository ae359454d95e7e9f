//! Reads a large value from a state in this process, as the commands that rebuild it.

use std::slice;

use bytes::Bytes;
use pontoon_cli_support::terminal::{failure::Failure, progress::Progress};
use pontoon_resp::Reply;

use crate::{
    reader::{Reader, Words},
    scan::{Commands, Scanner},
};

struct Visitor<'a>(&'a mut dyn FnMut(Words) -> Result<(), Failure>);

impl Commands for Visitor<'_> {
    fn put(&mut self, request: Words) -> Result<(), Failure> {
        self.0(request)
    }
}

/// Visits the commands that rebuild `key` under `name`, without its expiry. `execute` runs a read
/// on the state, whose Unix time is `unix_ms`. Returns the reason if the key is unreadable.
///
/// # Errors
///
/// Fails if `execute` or `visit` does.
pub fn read_pages(
    execute: impl FnMut(&[Bytes]) -> Result<Reply, Failure> + Send + 'static,
    unix_ms: u64,
    [key, name]: [&Bytes; 2],
    progress: &Progress,
    visit: &mut dyn FnMut(Words) -> Result<(), Failure>,
) -> Result<Option<String>, Failure> {
    let reader = Reader::of_local(Box::new(execute), unix_ms.cast_signed());
    let mut scanner = Scanner::of_pontoon(reader, progress);
    let found = scanner.find(vec![key.clone()])?;
    Ok(scanner.read_pages(&found, slice::from_ref(name), &mut Visitor(visit))?.remove(&0))
}
