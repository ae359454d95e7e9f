//! Writes the listpacks that hold the entries of a stream.

use bytes::Bytes;

use crate::data::collection::StreamId;

/// Encodes stream entries as a listpack. Unlike in Redis, every entry repeats its field names.
///
/// Each element ends with its own length in 7-bit groups. Redis 7.0 uses an extra byte when the
/// length exactly fills its groups, such as 16,383. Set `is_tight` for Redis 8.8 and Valkey 9.1,
/// which don't.
pub(super) fn of_entries(entries: &[(StreamId, Vec<Bytes>)], is_tight: bool) -> Vec<u8> {
    let first_id = entries[0].0;
    let mut listpack = Listpack { elements: Vec::new(), count: 0, is_tight };
    [entries.len(), 0, 0, 0].into_iter().for_each(|number| listpack.put_integer(number as i64));
    for (id, fields) in entries {
        let ms = id.ms().wrapping_sub(first_id.ms()).cast_signed();
        let number = (id.0 as u64).wrapping_sub(first_id.0 as u64).cast_signed();
        [0, ms, number, fields.len() as i64 / 2].into_iter().for_each(|number| listpack.put_integer(number));
        fields.iter().for_each(|text| listpack.put_text(text));
        listpack.put_integer(fields.len() as i64 + 4);
    }
    listpack.finish()
}

struct Listpack {
    elements: Vec<u8>,
    count: usize,
    is_tight: bool,
}

impl Listpack {
    fn put_integer(&mut self, number: i64) {
        match number {
            0..0x80 => self.put(&[number as u8], &[]),
            _ => self.put(&[0xf4], &number.to_le_bytes()),
        }
    }

    fn put_text(&mut self, text: &[u8]) {
        match text.len() {
            len @ 0..0x40 => self.put(&[0x80 | len as u8], text),
            len @ 0x40..0x1000 => self.put(&(0xe000 | len as u16).to_be_bytes(), text),
            len => self.put(&[&[0xf0], &(len as u32).to_le_bytes()[..]].concat(), text),
        }
    }

    fn put(&mut self, head: &[u8], rest: &[u8]) {
        self.count += 1;
        self.elements.extend_from_slice(head);
        self.elements.extend_from_slice(rest);
        // The element's length follows, for reading backward. Its highest 7 bits come first.
        let len = head.len() + rest.len();
        let widest = if self.is_tight || len < 128 { len } else { len + 1 };
        let bytes = widest.ilog2() / 7 + 1;
        for at in (0..bytes).rev() {
            let part = (len >> (7 * at)) as u8 & 0x7f;
            self.elements.push(if at + 1 == bytes { part } else { part | 0x80 });
        }
    }

    fn finish(self) -> Vec<u8> {
        let size = self.elements.len() as u32 + 7;
        // 65,535 stands for all higher counts, too.
        let count = u16::try_from(self.count).unwrap_or(u16::MAX);
        [&size.to_le_bytes()[..], &count.to_le_bytes(), &self.elements, &[0xff]].concat()
    }
}
