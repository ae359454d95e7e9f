#!/usr/bin/env bash
# lsm-tree 3.1.10: the writer that computes a table's file checksum hashes the whole buffer, even if the file takes only
# a part of it. After a short write, the rest is hashed again, so the checksum doesn't match the intact file. Seen:
#
#   whole writes: same bytes true, checksum matches true
#   short writes: same bytes true, checksum matches false
#
# Needs cargo.
set -euo pipefail
cd "$(mktemp -d)"
trap 'rm -rf "$PWD"' EXIT
cargo init --quiet --vcs none --name finding
cargo add --quiet lsm-tree@=3.1.10
cargo add --quiet xxhash-rust@0.8 --features xxh3
cat >src/main.rs <<'RUST'
use std::io::{Result, Write};

struct Disk(Vec<u8>, usize);

impl Write for Disk {
    fn write(&mut self, bytes: &[u8]) -> Result<usize> {
        self.0.write(&bytes[..bytes.len().min(self.1)])
    }

    fn flush(&mut self) -> Result<()> {
        Ok(())
    }
}

fn main() {
    let block = [7; 10_000];
    for (name, bytes_max) in [("whole", usize::MAX), ("short", 4096)] {
        let mut writer = lsm_tree::checksum::ChecksummedWriter::new(Disk(Vec::new(), bytes_max));
        writer.write_all(&block).unwrap();
        let matches = writer.checksum().into_u128() == xxhash_rust::xxh3::xxh3_128(&block);
        println!("{name} writes: same bytes {}, checksum matches {matches}", writer.inner_mut().0 == block);
    }
}
RUST
seen=$(cargo run --quiet)
echo "$seen"
[ "$seen" = $'whole writes: same bytes true, checksum matches true\nshort writes: same bytes true, checksum matches false' ]
