//! A map whose keys are source texts.

use std::{collections::BTreeMap, rc::Rc};

use bytes::Bytes;

/// Maps source texts to values, and finds a [shared](SourceMap::share) text without reading it.
///
/// The SHA-1 can't serve as the key: two scripts can collide, and replicas with different cache
/// contents would then diverge.
pub(super) struct SourceMap<T> {
    /// An ordered map compares the whole text only once per lookup, which is much faster than
    /// hashing it.
    by_text: BTreeMap<Bytes, Rc<T>>,
    /// All entries, by the address and length of their keys. `by_text` keeps that memory alive
    /// and unchanged, so no other text can be there.
    by_address: BTreeMap<(usize, usize), Rc<T>>,
}

impl<T> SourceMap<T> {
    pub(super) fn new() -> SourceMap<T> {
        SourceMap { by_text: BTreeMap::new(), by_address: BTreeMap::new() }
    }

    pub(super) fn get(&self, text: &[u8]) -> Option<Rc<T>> {
        self.by_address.get(&address(text)).or_else(|| self.by_text.get(text)).cloned()
    }

    /// Adds or replaces an entry, whose key is a copy of `text`.
    pub(super) fn insert(&mut self, text: &[u8], value: impl Into<Rc<T>>) -> Rc<T> {
        let value = value.into();
        self.remove(text);
        self.add(Vec::from(text).into(), value.clone());
        value
    }

    /// Replaces the key that equals `text`, if there is one, by a reference to `text` itself.
    pub(super) fn share(&mut self, text: &Bytes) {
        if !self.by_address.contains_key(&address(text))
            && let Some(value) = self.remove(text)
        {
            self.add(text.clone(), value);
        }
    }

    fn add(&mut self, text: Bytes, value: Rc<T>) {
        self.by_address.insert(address(&text), value.clone());
        self.by_text.insert(text, value);
    }

    fn remove(&mut self, text: &[u8]) -> Option<Rc<T>> {
        let (key, value) = self.by_text.remove_entry(text)?;
        self.by_address.remove(&address(&key));
        Some(value)
    }
}

fn address(text: &[u8]) -> (usize, usize) {
    (text.as_ptr().addr(), text.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shared_text_is_found_without_a_comparison() {
        let mut map = SourceMap::<i32>::new();
        let text = Bytes::from("return 12");
        map.insert(&text, 12);
        map.share(&text);
        map.by_text.clear();
        assert_eq!(map.get(&text), Some(12.into()));
        assert_eq!(map.get(&text[..8]), None, "a prefix has the same address");
    }

    #[test]
    fn an_address_is_forgotten_when_its_memory_is_released() {
        let releases: [fn(&mut SourceMap<i32>); 2] =
            [|map| map.share(&"return 1".into()), |map| drop(map.insert(b"return 1", 1))];
        for release in releases {
            let mut map = SourceMap::<i32>::new();
            let text = Bytes::from(b"return 1".to_vec());
            map.insert(&text, 1);
            map.share(&text);
            assert!(!text.is_unique());
            release(&mut map);
            let mut reused = text.try_into_mut().expect("the map has released it");
            assert_eq!(map.get(&reused), Some(1.into()));
            reused.copy_from_slice(b"return 2");
            assert_eq!(map.get(&reused), None);
        }
    }
}
