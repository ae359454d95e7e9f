//! Checks the commands of an append-only file or a scan.

use bytes::Bytes;
use pontoon_kv::{
    rdb,
    registry::{self, CommandTree},
};
use pontoon_resp::parse_integer;

use super::{
    BITMAP, Checker, KEY_OVERHEAD_BYTES, Place,
    fit::{self, Inspection},
    key_hash,
};
use crate::{
    args::Loss,
    import::{
        bloom,
        commands::{CommandReader, Translator, Words, payload_of},
        input::{Fault, FileInput},
        slots, values,
        writer::{OnFailure, Operation, shown},
    },
};

impl Checker<'_> {
    pub(super) fn commands(&mut self, input: &mut FileInput) -> Result<(), Fault> {
        let start = input.offset;
        let mut reader = CommandReader::new(start);
        let mut translator = Translator {
            filter: self.filter,
            database: 0,
            arrival_ms: 0,
            bloom_defaults: bloom::Defaults::STANDARD,
        };
        self.place.offset = start;
        self.place.key = None;
        if self.shards > 1 {
            let reason = "commands from several shards can't be put in order: import their RDB files";
            return Err(Fault::Unfit(reason.into()));
        }
        while input.offset < input.len {
            reader.push(&input.take_some(input.len)?);
            while let Some(record) = reader.next_record()? {
                record.into_iter().try_for_each(|words| self.command(&mut translator, words))?;
                self.place.offset = reader.offset();
            }
            self.progress.set(self.done + input.offset);
        }
        if !reader.is_at_end() {
            let reason = "the last command is truncated: stop Redis before you copy the files, or run \
                 redis-check-aof --fix";
            return Err(Fault::Unfit(reason.into()));
        }
        self.report_long_strings();
        self.checksum(input, start..input.len)?;
        self.add_section(input, start..input.len, None, Vec::new());
        Ok(())
    }

    fn command(&mut self, translator: &mut Translator, words: Words) -> Result<(), Fault> {
        self.place.database = translator.database;
        let restored = payload_of(&words).map(|payload| (shown(&words), payload.clone()));
        let limits = self.limits;
        let key = first_key(&words).map(|key| key_hash(translator.database, key));
        let before = self.checked.commands;
        let is_scan = self.checked.on_failure == OnFailure::Stop;
        let result = translator.translate(words, &mut |operation| {
            self.checked.commands += 1;
            self.checked.doubts.add(&operation);
            if first_key(&operation.words).is_some() {
                let size = self.checked.sizes.entry(operation.database).or_default();
                if is_scan && restored.is_none() {
                    *size += operation.words.iter().skip(2).map(|word| word.len() as u64).sum::<u64>();
                }
            }
            let spans_slots = || slots::problem(&operation, self.pins?);
            if let Some(problem) = fit::problem(&operation, limits).or_else(spans_slots) {
                self.refuse_once(key, problem);
            } else if is_scan && operation.words[0] == "SETBIT" {
                self.extend_string(&operation);
            } else if operation.words[0].eq_ignore_ascii_case(b"function") {
                self.function(&operation.words);
            } else if operation.is_on_index() {
                self.try_index_operation(&operation);
            } else if operation.words[0].get(..5).is_some_and(|start| start.eq_ignore_ascii_case(b"flush")) {
                // A flush drops indexes, so that their names can be used again.
                let _ = self.dry_run.execute(operation.database, &operation.words);
            } else {
                self.document_in_command(operation);
            }
            Ok(())
        });
        match (result, restored) {
            (Err(Fault::Unfit(reason)), _) => self.refuse_once(key, reason),
            (Ok(Some(description)), _) => self.skip_unsupported(&description),
            (Ok(None), Some((name, payload))) if self.checked.commands > before => {
                let (mut input, value_type, version) = values::open_payload(&payload)?;
                let mut value = Inspection::default();
                rdb::read_value(&mut input, value_type, version, &mut |_, part| {
                    value.add(&part);
                    Ok(())
                })?;
                if is_scan {
                    let size = self.checked.sizes.entry(self.filter.target(translator.database)).or_default();
                    *size += KEY_OVERHEAD_BYTES + value.measure.bytes;
                }
                if let Some(problem) = value.problem(limits) {
                    self.refuse_once(key, format_args!("{name}: {problem}"));
                }
            }
            (result, _) => drop(result?),
        }
        Ok(())
    }

    /// Notes the `SETBIT` with which a scan makes room for the next piece of a string.
    fn extend_string(&mut self, Operation { database, words, .. }: &Operation) {
        let len = parse_integer(&words[2]).map_or(0, |last_bit| last_bit.cast_unsigned() / 8 + 1);
        if len > self.limits.value_bytes_max.into() {
            self.long_strings.insert((*database, words[1].clone()), (self.place.offset, len));
        }
    }

    /// Judges scanned strings by their whole length, like those in a snapshot.
    fn report_long_strings(&mut self) {
        for ((database, key), (offset, len)) in std::mem::take(&mut self.long_strings) {
            let hash = key_hash(database, &key);
            self.place = Place { path: self.place.path.clone(), offset, database, key: Some(key) };
            match fit::too_long(len, self.limits).filter(|_| len <= self.string_bytes_max.into()) {
                Some(problem) => self.refuse_once(Some(hash), problem),
                None => self.warn(BITMAP),
            }
        }
    }

    /// Executes a `FUNCTION` command, whose result depends on no key.
    fn function(&mut self, words: &[Bytes]) {
        let Err(error) = self.dry_run.execute(0, words) else { return };
        let name = shown(&words[..2]);
        match self.checked.on_failure {
            OnFailure::Skip => {
                self.lose(Loss::Functions, format_args!("{name} fails and is skipped: {error}"))
            }
            OnFailure::Stop | OnFailure::OfferLoss => {
                self.refuse(format_args!("{name} fails: {error}. Delete the library in the source"))
            }
        }
    }
}

/// Returns a command's first key. For an unknown command, that is usually its first argument.
fn first_key(words: &[Bytes]) -> Option<&Bytes> {
    let (name, args) = words.split_first()?;
    match registry::find(name) {
        Some(spec) => spec.resolve(args).ok()?.named_keys(args).next(),
        None => args.first(),
    }
}
