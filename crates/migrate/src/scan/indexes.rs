//! Reconstructs a source's search indexes from `FT.INFO`.

use bytes::Bytes;
use pontoon_cli_support::terminal::failure::Failure;
use pontoon_kv::Database;
use pontoon_resp::Reply;

use super::{Commands, Scanner};
use crate::{
    args::Loss,
    filter::Filter,
    reader::{Reader, Words, array, counted, fields, is_unknown, on_key, quoted, text, texts, words},
    source::product::Product,
};

const HIDDEN_ALIASES: &str = "may have aliases that can't be copied, because listing them takes Redis 8.10 \
     and +ft.aliaslist: import an RDB file or without --scan, or accept the loss and recreate them with \
     FT.ALIASADD";
const PHONETIC: &str =
    "has a PHONETIC field, which Pontoon lacks, so its copy won't match words by their sound";
const HIDDEN_PHONETIC: &str = "may have a PHONETIC field, which Pontoon lacks and only FT.EXPLAIN shows: grant \
     the source user +ft.explain, or import an RDB file";
const TEMPORARY: &str = "is TEMPORARY, unless the source runs with NOGC. Pontoon lacks that option, so neither \
     the copy nor its documents will be deleted when it's idle";
const UNREADABLE: &str = "is skipped, because FT.INFO doesn't show its definition";

/// A query of one word that is no stop word, and that has a phonetic code.
const PROBE: &str = "pontoon";

/// Emits the commands that create each index, and warns about everything that may be missing.
pub(super) fn copy(
    scanner: &mut Scanner,
    filter: &Filter,
    commands: &mut dyn Commands,
) -> Result<(), Failure> {
    let Scanner { reader, progress, losses, .. } = scanner;
    let is_pontoon = reader.is_pontoon()?;
    let databases = if is_pontoon {
        (0..Database::COUNT.into()).collect()
    } else if matches!(reader.product()?, Product::Valkey(_)) {
        // Unlike RediSearch, valkey-search allows indexes in any database.
        reader.databases(&filter.sources())?.into_keys().collect()
    } else {
        vec![0]
    };
    for database in databases.into_iter().filter(|database| !filter.skips_database(*database)) {
        reader.select(database)?;
        commands.put(words(&["SELECT", &database.to_string()]))?;
        let list = reader.try_call(words(&["FT._LIST"]))?;
        let Some(names) = texts(list.clone()) else {
            if !is_unknown(&list) {
                losses.insert(Loss::Indexes);
                progress.println(&format!(
                    "warning: search indexes are skipped: {}",
                    reader.unexpected("FT._LIST", &list)
                ));
            }
            break;
        };
        for name in names {
            let mut lose = |loss, outcome: &str| {
                losses.insert(loss);
                progress.println(&format!("warning: the index {} {outcome}", quoted(&name)));
            };
            let info = reader.try_call(on_key("FT.INFO", &name, &[]))?;
            let Some(create) = create_command(&name, info.clone()) else {
                lose(Loss::Indexes, UNREADABLE);
                continue;
            };
            // RediSearch lists the indexes of database 0 in every database.
            if !is_pontoon && database != 0 {
                continue;
            }
            let has_text = create.iter().any(|word| word == "TEXT");
            commands.put(create)?;
            let mut info = fields(info).unwrap_or_default();
            // Only Pontoon has its aliases in FT.INFO, and it has none of the hidden features.
            let aliases = match info.remove("aliases").and_then(texts) {
                Some(aliases) => aliases,
                None => {
                    report_hidden_features(reader, &name, has_text, info.remove("gc_stats"), &mut lose)?;
                    texts(reader.try_call(on_key("FT.ALIASLIST", &name, &[]))?).unwrap_or_else(|| {
                        lose(Loss::Aliases, HIDDEN_ALIASES);
                        Vec::new()
                    })
                }
            };
            aliases.iter().try_for_each(|alias| commands.put(on_key("FT.ALIASADD", alias, &[&name])))?;
        }
    }
    Ok(())
}

/// Reports the features of a RediSearch index that Pontoon lacks and that its definition omits.
fn report_hidden_features(
    reader: &mut Reader,
    name: &Bytes,
    has_text: bool,
    gc_stats: Option<Reply>,
    lose: &mut impl FnMut(Loss, &str),
) -> Result<(), Failure> {
    // A temporary index has no garbage collector.
    if gc_stats.and_then(array).is_none_or(|statistics| statistics.is_empty()) {
        lose(Loss::IndexOptions, TEMPORARY);
    }
    if has_text {
        // If any field is phonetic, the plan also has the word's code, which begins with `<`.
        match text(reader.try_call(on_key("FT.EXPLAIN", name, &[PROBE.as_bytes()]))?) {
            Some(plan) if plan.contains(&b'<') => lose(Loss::IndexOptions, PHONETIC),
            Some(_) => {}
            None => lose(Loss::IndexOptions, HIDDEN_PHONETIC),
        }
    }
    match reader.try_call(on_key("FT.SYNDUMP", name, &[]))? {
        Reply::Array(synonyms) if synonyms.is_empty() => {}
        reply if is_unknown(&reply) => {}
        _ => lose(Loss::Synonyms, "has synonyms, or the source user may not run FT.SYNDUMP"),
    }
    Ok(())
}

/// Passes unknown options through, so that the import's check reports them by name.
fn create_command(name: &Bytes, info: Reply) -> Option<Words> {
    let mut info = fields(info)?;
    let mut create = on_key("FT.CREATE", name, &[]);
    for (option, value) in fields(info.remove("index_definition")?)? {
        match &*option {
            "key_type" => create.extend(["ON".into(), text(value)?]),
            "prefixes" => create.extend(counted("PREFIX", texts(value)?)),
            "indexes_all" => {} // An optimization that changes no result.
            _ => create.extend([option.trim_start_matches("default_").to_uppercase().into(), text(value)?]),
        }
    }
    create.extend(texts(info.remove("index_options")?)?);
    if let Some(stop_words) = info.remove("stopwords_list") {
        create.extend(counted("STOPWORDS", texts(stop_words)?));
    }
    create.push("SCHEMA".into());
    for attribute in array(info.remove("attributes")?)? {
        create.extend(field(&texts(attribute)?)?);
    }
    // RediSearch sends simple strings, in which the parser replaces invalid UTF-8.
    let is_garbled =
        |word: &Bytes| str::from_utf8(word).is_ok_and(|text| text.contains(char::REPLACEMENT_CHARACTER));
    (!create.iter().any(is_garbled)).then_some(create)
}

fn field(attribute: &[Bytes]) -> Option<Words> {
    let ([_, path, _, name, _, kind], options) = attribute.split_first_chunk()?;
    let mut field = vec![path.clone(), "AS".into(), name.clone(), kind.clone()];
    let value = |name: &str| options.iter().skip_while(|word| *word != name).nth(1).cloned();
    match options {
        _ if kind == "VECTOR" => {
            field.extend([value("algorithm")?, "6".into(), "TYPE".into(), value("data_type")?]);
            field.extend(["DIM".into(), value("dim")?, "DISTANCE_METRIC".into(), value("distance_metric")?]);
            field.extend(options.iter().find(|word| *word == "INDEXMISSING").cloned());
        }
        [_, separator, flags @ ..] if separator.is_empty() => field.extend_from_slice(flags),
        _ => field.extend_from_slice(options),
    }
    Some(field)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_garbled_prefix_makes_a_definition_unreadable() {
        let status = |text: &'static str| Reply::Status(text.into());
        let with_prefix = |prefix| {
            let definition = vec![status("prefixes"), Reply::Array(vec![status(prefix)])];
            let parts = [("index_definition", definition), ("index_options", vec![]), ("attributes", vec![])];
            let info = parts.map(|(name, values)| [status(name), Reply::Array(values)]).concat();
            create_command(&"i".into(), Reply::Array(info))
        };
        assert_eq!(with_prefix("é"), Some(words(&["FT.CREATE", "i", "PREFIX", "1", "é", "SCHEMA"])));
        assert_eq!(with_prefix("\u{fffd}"), None);
    }
}
