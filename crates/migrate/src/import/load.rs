//! Loads validated files into the cluster.

use std::time::SystemTime;

use indicatif::HumanCount;
use pontoon_cli_support::terminal::{
    failure::Failure,
    progress::{Progress, Unit},
};
use pontoon_kv::rdb::{self, Record, Version};

use super::{
    Filter, bloom,
    check::{Checked, INDEX_DEFINITIONS, Place, Section},
    commands::{CommandReader, Translator},
    input::{Fault, FileInput},
    libraries,
    position::Position,
    values::{self, Key},
    writer::{OnFailure, Operation, Skipped, Writer},
};
use crate::reader::quoted;

/// Writes all records after the writer's position, stopping if `check_source` fails. Returns the
/// number of commands that failed and were skipped.
pub(crate) fn run(
    checked: &Checked,
    filter: &Filter,
    writer: &mut Writer,
    check_source: &dyn Fn() -> Result<(), Failure>,
) -> Result<u64, Failure> {
    if writer.is_confined() {
        libraries::add(writer.cluster, &checked.final_libraries)?;
    }
    let total = checked.sections.iter().map(|section| section.range.end).sum();
    let progress = Progress::new("loading", Some(total), Unit::Bytes);
    let mut loader = Loader {
        sections: &checked.sections,
        filter,
        writer,
        check_source,
        progress,
        done: 0,
        failed: 0,
        place: Place::default(),
    };
    for (number, section) in (0..).zip(&checked.sections) {
        let at = loader.writer.position();
        if number > at.section || number == at.section && at.offset < section.range.start {
            loader.writer.end_record(Position {
                section: number,
                offset: section.range.start,
                ..Position::START
            });
        }
        if number >= at.section {
            loader.place.path.clone_from(&section.path);
            loader.writer.on_failure =
                if section.version.is_none() { checked.on_failure } else { OnFailure::Stop };
            let input = FileInput::open(&section.path).map_err(Fault::from);
            let loaded = input.and_then(|mut input| {
                input.offset = loader.writer.position().offset;
                input.templates.clone_from(&section.templates);
                match section.version {
                    Some(version) => loader.snapshot(&mut input, section, version),
                    None => loader.commands(&mut input, section.range.end),
                }
            });
            loader.report_skipped();
            loaded.map_err(|fault| fault.at(&loader.place))?;
        }
        loader.done += section.range.end;
    }
    let flushed = loader.writer.flush();
    loader.report_skipped();
    flushed.map(|()| loader.failed)
}

/// The time of this machine, in Unix milliseconds.
pub(crate) fn unix_ms() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(0, |time| time.as_millis() as u64)
}

struct Loader<'a, 'c> {
    sections: &'a [Section],
    filter: &'a Filter,
    writer: &'a mut Writer<'c>,
    check_source: &'a dyn Fn() -> Result<(), Failure>,
    progress: Progress,
    /// Total length of the earlier sections.
    done: u64,
    /// Number of the commands that were left out.
    failed: u64,
    place: Place,
}

impl Loader<'_, '_> {
    fn snapshot(&mut self, input: &mut FileInput, section: &Section, version: Version) -> Result<(), Fault> {
        let mut database = self.writer.position().database;
        let mut expiry_ms = None;
        while input.offset < section.range.end {
            self.begin_record()?;
            match rdb::read_record(input, version)? {
                Record::Expiry(ms) => expiry_ms = Some(ms),
                Record::Key { key, value_type }
                    if self.filter.skips(database, &key)
                        || !self.writer.cluster.shard.owns(self.filter.target(database), &key) =>
                {
                    expiry_ms = None;
                    rdb::read_value(input, value_type, version, &mut |_, _| Ok(()))?;
                }
                Record::Key { key: name, value_type } => {
                    let expiry_ms = expiry_ms.take();
                    self.place.key = Some(name.clone());
                    let database = self.filter.target(database);
                    self.key(
                        input,
                        &Key { database, name, value_type, version, expiry_ms, replaces: false },
                    )?;
                }
                Record::Database(number) => database = number,
                Record::Library(_) if self.filter.skips_functions => {}
                Record::Library(text) => self.writer.push(Operation::new(0, values::load_library(text)))?,
                Record::ModuleData(data) if data.name() == INDEX_DEFINITIONS => {
                    for words in &section.indexes {
                        self.writer.push(Operation::new(self.filter.target(0), words.clone()))?;
                    }
                }
                Record::Aux(..)
                | Record::Slot(_)
                | Record::Template(..)
                | Record::ModuleData(_)
                | Record::End { .. } => {}
            }
            // Don't checkpoint between an expiry time and its key, or a resumed import would lose
            // it.
            if expiry_ms.is_none() {
                self.end_record(input.offset, database);
            }
        }
        Ok(())
    }

    fn key(&mut self, input: &mut FileInput, key: &Key) -> Result<(), Fault> {
        let mut pieces = 0_u64;
        let mut elements = 0;
        let result = values::operations(input, key, &mut |operation| {
            pieces += 1;
            elements += operation.weight;
            if pieces.is_multiple_of(16) {
                self.progress.note(format!(
                    "({}: about {} elements)",
                    quoted(&key.name),
                    HumanCount(elements)
                ));
            }
            self.writer.push(operation)
        });
        match result {
            // The check has reported the key.
            Err(Fault::Foreign(_)) if self.filter.skips_unsupported => {}
            result => result?,
        }
        if pieces >= 16 {
            self.progress.note("");
        }
        Ok(())
    }

    fn commands(&mut self, input: &mut FileInput, end: u64) -> Result<(), Fault> {
        let mut reader = CommandReader::new(input.offset);
        while input.offset < end {
            reader.push(&input.take_some(end)?);
            while let Some(record) = reader.next_record()? {
                let mut translator = Translator {
                    filter: self.filter,
                    database: self.begin_record()?,
                    arrival_ms: unix_ms(),
                    bloom_defaults: bloom::Defaults::STANDARD,
                };
                for words in record {
                    translator.translate(words, &mut |operation| self.writer.push(operation))?;
                }
                self.end_record(reader.offset(), translator.database);
            }
        }
        Ok(())
    }

    /// Returns the selected database.
    fn begin_record(&mut self) -> Result<u64, Failure> {
        let Position { offset, database, .. } = self.writer.position();
        self.place.offset = offset;
        self.place.database = database;
        self.place.key = None;
        (self.check_source)().map(|()| database)
    }

    fn end_record(&mut self, offset: u64, database: u64) {
        self.writer.end_record(Position { offset, database, done: 0, ..self.writer.position() });
        self.progress.set(self.done + offset);
        self.report_skipped();
    }

    fn report_skipped(&mut self) {
        for Skipped { section, text } in self.writer.skipped.drain(..) {
            let path = self.sections[section as usize].path.display();
            self.progress.println(&format!("warning: {path}, {text}. The command was skipped"));
            self.failed += 1;
        }
    }
}
