//! The fuzz function, which `fuzz/fuzz_targets/search.rs` includes too.

use std::ops::RangeInclusive;

use bytes::Bytes;
use pontoon_search::{
    Analyzed, Content, Corrections, Error, Index, ListEntry, Matches, Meter, Posting, Result, Row, Schema,
    Statistics, Unindexed, Unmetered, Value, aggregate, list, search,
};

/// The input has three lines of tab-separated words: a schema, a document's values, and a request.
/// The whole input is also tried as a stored row.
pub(crate) fn check(input: &[u8]) {
    if let Ok(row) = Row::decode(Bytes::copy_from_slice(input)) {
        check_row(&row);
    }
    let mut lines = input.splitn(3, |byte| *byte == b'\n');
    let [definition, values, request]: [Vec<Bytes>; 3] = std::array::from_fn(|_| {
        lines.next().unwrap_or_default().split(|byte| *byte == b'\t').map(Bytes::copy_from_slice).collect()
    });
    let Ok(schema) = Schema::parse(&definition) else { return };
    assert_eq!(Schema::parse(&schema.arguments()).as_ref(), Ok(&schema));

    let mut values: Vec<_> = values.iter().map(|value| Value::String(value[..].into())).collect();
    values.resize(schema.fields.len(), Value::Missing);
    let build = |old| Row::build(&schema, b"key", &values, old, &mut Unmetered);
    let Ok(document) = build(None) else { return };
    assert_eq!(build(Some(&document.row)), Ok(Analyzed { row: document.row.clone(), vectors: Vec::new() }));
    check_row(&document.row);

    // The posting lists and the matcher must agree on whether the document matches.
    let index = |is_stored| OneDocument { document: &document, is_stored, elements_left: 1 << 18 };
    let count = [&request[..], &["LIMIT", "0", "0"].map(Bytes::from)].concat();
    if let [Ok(listed), Ok(matched)] =
        [true, false].map(|is_stored| search(&mut index(is_stored), &schema, &count))
    {
        assert_eq!(listed, matched);
    }
    for command in [search, aggregate] {
        match command(&mut index(true), &schema, &request) {
            Ok(_) | Err(Error::Interrupted) => {}
            Err(Error::Invalid(reply)) => assert!(!reply.contains(['\r', '\n']), "{reply:?}"),
            Err(error) => panic!("{error}"),
        }
    }
}

fn check_row(row: &Row) {
    assert_eq!(Row::decode(row.encoded().clone()).as_ref(), Ok(row));
    assert_eq!(Row::difference(Some(row), row).next(), None);
    assert_eq!(Row::difference(None, row).count(), row.postings().count());
    for Posting { list, frequency, .. } in row.postings() {
        assert!(
            list.len() <= list::NAME_BYTES_MAX && list::field(&list) < row.field_count() && frequency > 0
        );
        assert!(list::is_ordered(&list) || row.term(&list).is_some());
    }
}

/// An index whose only document is either in the posting lists or not backfilled yet.
struct OneDocument<'a> {
    document: &'a Analyzed,
    is_stored: bool,
    elements_left: u64,
}

impl OneDocument<'_> {
    fn entries(&self, name: &[u8]) -> Vec<ListEntry> {
        if !self.is_stored {
            return Vec::new();
        }
        let entry = |order, value| ListEntry { order, id: 1, value };
        let vector = self.document.vectors.iter().position(|(field, _)| list::vectors(*field) == name);
        if name == list::ALL || vector.is_some() {
            return vec![entry(0, vector.unwrap_or(1) as u64)];
        }
        let postings = self.document.row.postings().filter(|posting| posting.list == name);
        postings.map(|posting| entry(posting.order, posting.frequency.into())).collect()
    }
}

impl Meter for OneDocument<'_> {
    fn spend(&mut self, elements: u64) -> Result<()> {
        self.elements_left = self.elements_left.checked_sub(elements).ok_or(Error::Interrupted)?;
        Ok(())
    }

    fn hold(&mut self, bytes: usize) -> Result<()> {
        self.spend(bytes as u64 / 4)
    }
}

impl Index for OneDocument<'_> {
    fn check_memory(&mut self, bytes: usize) -> Result<()> {
        if bytes <= 1 << 20 { Ok(()) } else { Err(Error::Interrupted) }
    }

    fn statistics(&mut self) -> Result<Statistics> {
        let documents = u64::from(self.is_stored);
        Ok(Statistics { documents, length: documents * u64::from(self.document.row.length()) })
    }

    fn corrections(&mut self) -> Result<Corrections> {
        let Analyzed { row, vectors } = self.document.clone();
        let documents = if self.is_stored { Vec::new() } else { vec![Unindexed { id: 1, row, vectors }] };
        Ok(Corrections { hidden: Vec::new(), documents })
    }

    fn count(&mut self, list: &[u8], orders: RangeInclusive<u64>) -> Result<u64> {
        Ok(self.entries(list).iter().filter(|entry| orders.contains(&entry.order)).count() as u64)
    }

    fn postings(&mut self, list: &[u8], from: (u64, u64), count: usize) -> Result<Vec<ListEntry>> {
        Ok(self
            .entries(list)
            .into_iter()
            .filter(|entry| (entry.order, entry.id) >= from)
            .take(count)
            .collect())
    }

    fn list_names(&mut self, prefix: &[u8], after: Option<&[u8]>, count: usize) -> Result<Vec<Bytes>> {
        let mut names: Vec<Bytes> =
            self.document.row.postings().map(|posting| posting.list.to_vec().into()).collect();
        names.retain(|name| self.is_stored && name.starts_with(prefix) && Some(&name[..]) > after);
        names.sort();
        names.truncate(count);
        Ok(names)
    }

    fn row(&mut self, _: u64) -> Result<Row> {
        Ok(self.document.row.clone())
    }

    fn vectors(&mut self, postings: &[ListEntry], _: usize, visit: &mut dyn FnMut(&[u8])) -> Result<()> {
        for posting in postings {
            visit(self.document.vectors[posting.value as usize].1.as_ref().unwrap());
        }
        Ok(())
    }

    /// Each path has itself as its value.
    fn load(&mut self, _: &[u8], paths: &[Bytes], _: Matches) -> Result<Vec<Option<Content>>> {
        Ok(paths.iter().cloned().map(Content::Text).map(Some).collect())
    }

    fn load_hash(&mut self, _: &[u8]) -> Result<Vec<(Bytes, Bytes)>> {
        Ok(vec![("n".into(), "1".into())])
    }
}
