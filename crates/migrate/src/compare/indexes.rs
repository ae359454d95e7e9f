//! Reads what `compare` checks of a database's search indexes.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use pontoon_cli_support::terminal::failure::Failure;
use pontoon_resp::{ErrorCode, Reply};

use crate::reader::{Reader, array, fields, on_key, text, texts, words};

/// The parts of an index's definition that all products report alike.
#[derive(PartialEq, Eq)]
pub(super) struct Outline {
    key_type: Bytes,
    prefixes: BTreeSet<Bytes>,
    /// The path, name and type of each field.
    fields: BTreeSet<[Bytes; 3]>,
}

/// Returns the indexes of the selected database by name. An outline is `None` if it's unreadable.
pub(super) fn read(reader: &mut Reader) -> Result<BTreeMap<Bytes, Option<Outline>>, Failure> {
    let list = call(reader, "FT._LIST", words(&["FT._LIST"]))?;
    // Any other error means that this server or database can't have indexes.
    let names = texts(list).unwrap_or_default();
    let with_outline = |name: Bytes| {
        let info = call(reader, "FT.INFO", on_key("FT.INFO", &name, &[]))?;
        Ok((name, outline(info)))
    };
    names.into_iter().map(with_outline).collect()
}

fn call(reader: &mut Reader, name: &str, request: Vec<Bytes>) -> Result<Reply, Failure> {
    match reader.try_call(request)? {
        Reply::Error(error) if ErrorCode::NoPerm.begins(&error) => Err(Failure::new(format_args!(
            "{} rejected {name}, so its indexes can't be compared: grant the user +ft._list +ft.info",
            reader.name
        ))),
        reply => Ok(reply),
    }
}

fn outline(info: Reply) -> Option<Outline> {
    let mut info = fields(info)?;
    let mut definition = fields(info.remove("index_definition")?)?;
    let field = |attribute| {
        let mut values = array(attribute)?.into_iter().skip(1).step_by(2).map(text);
        Some([values.next()??, values.next()??, values.next()??])
    };
    Some(Outline {
        key_type: text(definition.remove("key_type")?)?,
        prefixes: texts(definition.remove("prefixes")?)?
            .into_iter()
            .filter(|prefix| !prefix.is_empty())
            .collect(),
        fields: array(info.remove("attributes")?)?.into_iter().map(field).collect::<Option<_>>()?,
    })
}
