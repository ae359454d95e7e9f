//! A crate depends only on lower layers. Checks the manifests against ARCHITECTURE.md's table.

use std::collections::BTreeMap;

use pontoon_tidy::{read, root};

/// crate -> layer, from lines such as ``| 2 | `storage`, `wire` | ... |``.
fn layers() -> BTreeMap<String, u32> {
    let mut layers = BTreeMap::new();
    for line in read("ARCHITECTURE.md").lines() {
        let cells: Vec<&str> = line.split('|').map(str::trim).collect();
        let [_, layer, crates, ..] = cells[..] else { continue };
        let Ok(layer) = layer.parse() else { continue };
        for name in crates.split('`').skip(1).step_by(2) {
            layers.insert(name.to_string(), layer);
        }
    }
    layers
}

#[test]
fn crates_depend_only_on_lower_layers() {
    let layers = layers();
    assert!(layers.len() >= 8, "the layer table is found: {layers:?}");
    for directory in std::fs::read_dir(root().join("crates")).unwrap() {
        let name = directory.unwrap().file_name().into_string().unwrap();
        let manifest: toml::Table = read(format!("crates/{name}/Cargo.toml")).parse().unwrap();
        let layer =
            *layers.get(&name).unwrap_or_else(|| panic!("crate {name} has no layer in ARCHITECTURE.md"));
        let dependencies =
            manifest.get("dependencies").and_then(|table| table.as_table()).cloned().unwrap_or_default();
        for below in dependencies.keys().filter_map(|key| key.strip_prefix("pontoon-")) {
            assert!(
                layers[below] < layer,
                "{name} (layer {layer}) depends on {below} (layer {})",
                layers[below]
            );
        }
    }
}

#[test]
fn only_replica_and_storage_depend_on_raft_rs_and_protobuf() {
    for directory in std::fs::read_dir(root().join("crates")).unwrap() {
        let name = directory.unwrap().file_name().into_string().unwrap();
        let manifest: toml::Table = read(format!("crates/{name}/Cargo.toml")).parse().unwrap();
        let dependencies =
            manifest.get("dependencies").and_then(|table| table.as_table()).cloned().unwrap_or_default();
        let knows = |what: &str| dependencies.contains_key(what);
        // The log stores raft-rs's own entry record; nothing else of it is used there.
        assert!(
            !knows("raft") || ["replica", "storage"].contains(&name.as_str()),
            "{name} must not know raft-rs"
        );
        assert!(!knows("protobuf") || name == "storage", "{name} must not know protobuf");
    }
}
