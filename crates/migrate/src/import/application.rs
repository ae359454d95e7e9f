//! Inspects a running source for features that the application uses but Pontoon doesn't support.

use bytes::Bytes;
use pontoon_cli_support::terminal::{failure::Failure, output::print_line};
use pontoon_kv::{Database, EvictionPolicy, registry};
use pontoon_resp::Reply;

use crate::{
    reader::{Reader, text, words},
    source::Source,
};

/// Commands sent by replicas, Sentinel and the importer rather than by applications.
const OF_TOOLS: [&str; 5] = ["psync", "replconf", "replicaof", "slaveof", "sync"];

const OLD_DEL: &str = "when JSON.DEL empties a document, the source keeps the key but Pontoon deletes it, even during a \
     live import: check the copy with `pontoon compare`";

const HIDDEN_BLOOM_DEFAULTS: &str = "the source rejected CONFIG GET bf-*, so Bloom filters that are created during a \
     live import may get other parameters: grant the source user +config|get";

/// Prints a warning for each unsupported feature and each check that couldn't run, and returns the
/// count. Subcommands are only checked if `known` holds the cluster's `COMMAND LIST`.
pub(super) fn warn(source: &Source, known: Option<&[Bytes]>) -> usize {
    let answers = match Reader::of_source(source) {
        Ok(ref mut reader) => vec![missing_commands(reader, known), eviction(reader)],
        Err(reason) => vec![Err(reason)],
    };
    let or_reason = |answer: Result<_, _>| {
        answer.unwrap_or_else(|reason| vec![format!("the compatibility check is incomplete: {reason}")])
    };
    let warnings: Vec<_> = answers.into_iter().flat_map(or_reason).collect();
    for warning in &warnings {
        print_line(format_args!("warning: {warning}"));
    }
    warnings.len()
}

/// Whether this build has a command, ignoring any `|subcommand` in its name.
pub(super) fn is_command(name: &[u8]) -> bool {
    let command = name.split(|byte| *byte == b'|').next().unwrap_or(name);
    registry::find(command).is_some() || registry::RequestPolicy::of_server(command, None).is_some()
}

fn missing_commands(reader: &mut Reader, known: Option<&[Bytes]>) -> Result<Vec<String>, Failure> {
    let statistics = reader.info("commandstats")?;
    // Real statistics would at least include this connection's own commands.
    if statistics.is_empty() {
        return Err(Failure::new("INFO commandstats is empty"));
    }
    let exists = |name: &str| match known {
        Some(known) => known.iter().any(|own| own == name),
        None => is_command(name.as_bytes()),
    };
    let warning = |(field, figures): (&String, &String)| {
        let name = field.strip_prefix("cmdstat_")?.to_lowercase();
        let calls = figures.split(',').next()?;
        (!exists(&name) && !OF_TOOLS.contains(&&*name) && calls != "calls=0").then(|| {
            let name = name.replace('|', " ").to_uppercase();
            format!("the source's clients use {name} ({calls}), which Pontoon doesn't support")
        })
    };
    let mut warnings: Vec<_> = statistics.iter().filter_map(warning).collect();
    if ["cmdstat_json.del", "cmdstat_json.forget"].iter().any(|field| statistics.contains_key(*field)) {
        let modules = text(reader.try_call(words(&["INFO", "modules"]))?).unwrap_or_default();
        warnings.extend(keeps_empty_roots(&String::from_utf8_lossy(&modules)).then(|| OLD_DEL.to_string()));
    }
    if ["add", "madd", "insert"].iter().any(|name| statistics.contains_key(&format!("cmdstat_bf.{name}")))
        && matches!(reader.try_call(words(&["CONFIG", "GET", "bf-*"]))?, Reply::Error(_))
    {
        warnings.push(HIDDEN_BLOOM_DEFAULTS.to_string());
    }
    Ok(warnings)
}

/// Whether `INFO modules` names a RedisJSON before 8.0.
fn keeps_empty_roots(modules: &str) -> bool {
    let version = modules.split_once("name=ReJSON,ver=").and_then(|(_, rest)| rest.split(',').next());
    version.is_some_and(|version| version.parse::<u32>().is_ok_and(|version| version < 80_000))
}

fn eviction(reader: &mut Reader) -> Result<Vec<String>, Failure> {
    let memory = reader.info("memory")?;
    let policy = memory.get("maxmemory_policy");
    let policy = policy.ok_or_else(|| Failure::new("INFO memory has no maxmemory_policy"))?;
    if policy == "noeviction" {
        return Ok(Vec::new());
    }
    let bytes_max = memory.get("maxmemory").and_then(|bytes| bytes.parse().ok()).unwrap_or(0);
    let mut databases = reader.databases(&[])?;
    databases.retain(|number, keys| *keys > 0 && *number < u64::from(Database::COUNT));
    Ok(vec![propose_eviction(policy, bytes_max, &Vec::from_iter(databases.into_keys()))])
}

/// Proposes the settings that come closest to a source's `maxmemory-policy` and `maxmemory`. Only
/// the operator knows which of the `databases` are caches, so nothing is set automatically.
fn propose_eviction(policy: &str, bytes_max: u64, databases: &[u64]) -> String {
    let closest =
        if policy.starts_with("volatile") { EvictionPolicy::Volatile } else { EvictionPolicy::AllKeys };
    let size = if bytes_max > 0 { format!("{}MiB", bytes_max.div_ceil(1 << 20)) } else { "SIZE".to_string() };
    let (number, sharing) = match databases {
        [only] => (only.to_string(), ""),
        _ => ("N".to_string(), ", dividing that size if you have several caches"),
    };
    format!(
        "the source has maxmemory-policy {policy}, but Pontoon evicts nothing by default. If database \
         {number} is a cache without jobs, locks or sessions, run `pontoon config db{number}-eviction {}` and \
         `pontoon config db{number}-bytes-max {size}`{sharing} (docs/caches.md)",
        closest.name()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_suggested_command_has_placeholders_for_unknown_values() {
        let text = propose_eviction("volatile-ttl", 0, &[0, 1]);
        assert!(text.contains("dbN-eviction volatile`") && text.contains("dbN-bytes-max SIZE`"), "{text}");
    }

    #[test]
    fn only_an_old_module_keeps_empty_roots() {
        assert!(keeps_empty_roots("module:name=ReJSON,ver=20803,api=1"));
        assert!(!keeps_empty_roots("module:name=vectorset,ver=1,api=1\nmodule:name=ReJSON,ver=80800,api=1"));
        assert!(!keeps_empty_roots(""));
    }
}
