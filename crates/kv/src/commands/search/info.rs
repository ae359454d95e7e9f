//! `FT.INFO`. The order of the fields matters, because node-redis 4.7 reads them by position.

use bytes::Bytes;

use super::{UNKNOWN_INDEX, open};
use crate::{Call, Failure, Reply};

/// Statistics of RediSearch's in-memory structures, which Pontoon doesn't have. They are zero,
/// because typed clients reject nil, and leaving them out would move the later fields.
const UNTRACKED: [&str; 13] = [
    "num_terms",
    "num_records",
    "inverted_sz_mb",
    "vector_index_sz_mb",
    "total_inverted_index_blocks",
    "offset_vectors_sz_mb",
    "doc_table_size_mb",
    "sortable_values_size_mb",
    "key_table_size_mb",
    "records_per_doc_avg",
    "bytes_per_record_avg",
    "offsets_per_term_avg",
    "offset_bits_per_record_avg",
];
const GC_STATS: [&str; 7] = [
    "bytes_collected",
    "total_ms_run",
    "total_cycles",
    "average_cycle_time_ms",
    "last_run_time_ms",
    "gc_numeric_trees_missed",
    "gc_blocks_denied",
];
const CURSOR_STATS: [&str; 4] = ["global_idle", "global_total", "index_capacity", "index_total"];

pub(super) fn info(call: &mut Call) -> Result<Reply, Failure> {
    let index = open(call, &call.args()[0])?.ok_or(UNKNOWN_INDEX)?;
    let summary = index.summary(call)?;
    let (failed_key, reason) = summary.last_failure.unwrap_or_else(|| ("N/A".into(), "N/A".into()));
    let errors = vec![
        field("indexing failures", Reply::length(summary.failures)),
        field("last indexing error", Reply::Bytes(Bytes::from(reason))),
        field("last indexing error key", Reply::Bytes(failed_key)),
    ];
    let mut fields = vec![field("index_name", Reply::Bytes(summary.name))];
    fields.extend(index.definition.schema.info());
    let stop_words = fields.split_off(4);
    fields.extend([
        field("num_docs", Reply::length(summary.documents)),
        field("max_doc_id", Reply::length(summary.last_id)),
    ]);
    fields.extend(UNTRACKED.map(|name| {
        if name.ends_with("_mb") || name.ends_with("_avg") { zero_double(name) } else { zero_integer(name) }
    }));
    fields.extend([
        field("hash_indexing_failures", Reply::length(summary.failures)),
        field("indexing", Reply::Integer(summary.progress.is_some().into())),
        field("percent_indexed", Reply::Double(summary.progress.unwrap_or(1.0).into())),
        field("gc_stats", Reply::Map(GC_STATS.map(zero_double).into())),
        field("cursor_stats", Reply::Map(CURSOR_STATS.map(zero_integer).into())),
    ]);
    fields.extend(stop_words);
    fields.extend([
        field("Index Errors", Reply::Map(errors)),
        // Only Pontoon has the remaining fields.
        field("aliases", Reply::Array(summary.aliases.into_iter().map(Reply::Bytes).collect())),
        field("index_bytes", Reply::length(summary.bytes)),
        field("corrupt", Reply::Integer(summary.is_corrupt.into())),
    ]);
    let reply = Reply::Map(fields);
    call.hold(reply.bytes() as usize)?;
    call.reserve(reply.bytes() as usize, 0)?;
    Ok(reply)
}

fn field(name: &'static str, value: Reply) -> (Reply, Reply) {
    (Reply::Status(name.into()), value)
}

fn zero_integer(name: &'static str) -> (Reply, Reply) {
    field(name, Reply::Integer(0))
}

fn zero_double(name: &'static str) -> (Reply, Reply) {
    field(name, Reply::Double(0.0.into()))
}
