//! Values from a malicious client: batches that look like the log's own.

use std::iter;

/// A batch that is valid in the log file with this number, except for the log's secret. Its mark
/// claims that everything was durable, and it contains a hard state of group 1.
pub fn forged_batch(file_number: u32) -> Vec<u8> {
    let mark = [numbers(&[u64::MAX >> 1, 0, 1, 1, 1, 0]), vec![0; 16]].concat();
    let hard_state = numbers(&[1, 7, 99, 1]);
    let put = |group: u8, key: u8, value: &[u8]| [&[group, 3, 1, 1, key, value.len() as u8], value].concat();
    let items = [&[2][..], &put(0, b'm', &mark), &put(1, b'h', &hard_state)].concat();
    let checksum = crc32fast::hash(&items) ^ file_number;
    let (header_bytes, items_bytes) = (16, items.len() as u64 + 4);
    let header = [(header_bytes + items_bytes) << 8, header_bytes].map(u64::to_be_bytes).concat();
    [header, items, checksum.to_le_bytes().to_vec()].concat()
}

/// A value of this length that consists of forged batches, for consecutive log files.
pub fn forged_value(bytes: usize, first_file_number: u32) -> Vec<u8> {
    let numbers = iter::successors(Some(first_file_number), |number| Some(number % 40 + 1));
    numbers.flat_map(forged_batch).take(bytes).collect()
}

fn numbers(numbers: &[u64]) -> Vec<u8> {
    numbers.iter().flat_map(|number| number.to_le_bytes()).collect()
}
