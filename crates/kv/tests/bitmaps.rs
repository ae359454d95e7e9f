//! Bitmaps that are longer than `value-bytes-max`, and so are stored sparsely.

use pontoon_kv::{CommandError, FeatureLevel, Limits, Reply};

use crate::common::*;

/// The expected replies come from Redis 8.8.
#[test]
fn a_bitmap_accepts_every_offset_that_redis_accepts() {
    let mut group = Group::new();
    for (line, expected) in [
        ("SETBIT k 7 1", 0),
        ("PEXPIRE k 5000", 1),
        ("SETBIT k 4294967295 1", 0),
        ("SETBIT k 2147483648 1", 0),
        ("GETBIT k 4294967295", 1),
        ("STRLEN k", 1 << 29),
        ("PTTL k", 5000),
        ("BITCOUNT k", 3),
        ("BITPOS k 1 1", 1 << 31),
        ("SETBIT other 2147483648 1", 0),
        ("BITOP XOR result k other", 1 << 29),
        ("BITPOS result 1 1", (1 << 32) - 1),
    ] {
        assert_eq!(group.run(line), Reply::Integer(expected), "{line}");
    }
    let fields = group.run("BITFIELD k GET u8 0 INCRBY u8 4294967288 2");
    assert_eq!(fields, Reply::Array(vec![Reply::Integer(1), Reply::Integer(3)]));
    assert_eq!(group.pairs(CHUNK), [], "zeros take no space");
    assert_eq!(group.get("k"), Reply::from(CommandError::VALUE_TOO_LARGE));
    assert!(matches!(group.run("BITOP NOT result k"), Reply::Error(_)));
}

#[test]
fn a_sparse_bitmap_replies_like_a_dense_one() {
    // `K` stands for a key, `B` for a bit offset, `Y` for a byte offset, and `D` for 0 or 1.
    const LINES: [&str; 19] = [
        "SETBIT K B D",
        "SETBIT K B 1",
        "BITFIELD K SET i64 B -D GET u13 B INCRBY u8 B 77 GET i64 B",
        "BITFIELD_RO K GET i64 B GET u3 B",
        "BITCOUNT K B B BIT",
        "BITCOUNT K",
        "BITPOS K D",
        "BITPOS K D Y",
        "BITPOS K D B B BIT",
        "GETRANGE K Y Y",
        "BITOP AND K K K",
        "BITOP OR K K K",
        "BITOP ONE K K K K",
        "BITOP DIFF K K K K",
        "BITOP DIFF1 K K K K",
        "BITOP ANDOR K K K K",
        "BITOP NOT K K",
        "COPY K K REPLACE",
        "GETDEL K",
    ];
    for_seeds(0..30, |seed| {
        let mut random = Rng::new(seed);
        let bytes_max = *random.pick(&[300, 1_000, 12_000, 30_000]);
        let value_bytes_max = random.within((20, bytes_max / 2)) as u32;
        let mut groups = [
            Group::at_level(FeatureLevel::FIRST),
            Group::new(),
            Group::with(Limits { value_bytes_max, ..Limits::default() }),
        ];
        for _ in 0..100 {
            let line = *random.pick(&LINES);
            let words = line.split(' ').map(|word| match word {
                "K" => random.below(3).to_string(),
                "B" => random.below(8 * bytes_max).to_string(),
                "Y" => random.below(bytes_max).to_string(),
                "D" => random.below(2).to_string(),
                "-D" => (-random.below(2).cast_signed()).to_string(),
                word => word.to_string(),
            });
            let line = words.collect::<Vec<_>>().join(" ");
            let [first, dense, sparse] = groups.each_mut().map(|group| group.run(&line));
            assert_eq!([&dense, &sparse], [&first; 2], "{line}");
        }
        let [first, dense, sparse] = groups.map(|mut group| group.run("MGET 0 1 2"));
        assert_eq!([&dense, &sparse], [&first; 2]);
    });
}
