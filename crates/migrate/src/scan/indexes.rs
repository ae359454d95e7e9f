//! Reconstructs a source's search indexes from `FT.INFO`.

use bytes::Bytes;
use pontoon_cli_support::terminal::failure::Failure;
use pontoon_kv::Database;
use pontoon_resp::Reply;

use super::{Commands, Scanner};
use crate::{
    args::Loss,
    filter::Filter,
    reader::{Words, array, counted, fields, is_unknown, on_key, quoted, text, texts, words},
};

const INCOMPLETE: &str =
    "is copied without any aliases, PHONETIC or TEMPORARY options, which FT.INFO doesn't show";
const UNREADABLE: &str = "is skipped, because FT.INFO doesn't show its definition";

/// Emits the commands that create each index, and warns about everything that may be missing.
pub(super) fn copy(
    scanner: &mut Scanner,
    filter: &Filter,
    commands: &mut dyn Commands,
) -> Result<(), Failure> {
    let Scanner { reader, progress, losses, .. } = scanner;
    // RediSearch lists the indexes of database 0 in every database.
    let databases = if reader.is_pontoon()? { Database::COUNT } else { 1 };
    for database in (0..u64::from(databases)).filter(|database| !filter.skips_database(*database)) {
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
            let warn = |outcome| progress.println(&format!("warning: the index {} {outcome}", quoted(&name)));
            let info = reader.try_call(on_key("FT.INFO", &name, &[]))?;
            let Some(create) = create_command(&name, info.clone()) else {
                losses.insert(Loss::Indexes);
                warn(UNREADABLE);
                continue;
            };
            commands.put(create)?;
            // Only Pontoon lists aliases, and it has none of the other hidden options.
            let Some(aliases) = fields(info).and_then(|mut info| texts(info.remove("aliases")?)) else {
                warn(INCOMPLETE);
                match reader.try_call(on_key("FT.SYNDUMP", &name, &[]))? {
                    Reply::Array(synonyms) if synonyms.is_empty() => {}
                    reply if is_unknown(&reply) => {}
                    _ => {
                        losses.insert(Loss::Synonyms);
                        warn("has synonyms, or the source user may not run FT.SYNDUMP");
                    }
                }
                continue;
            };
            aliases.iter().try_for_each(|alias| commands.put(on_key("FT.ALIASADD", alias, &[&name])))?;
        }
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
