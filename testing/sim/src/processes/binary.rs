//! The `pontoon` binary of this build.

use std::{env, path::PathBuf, process::Command};

/// Finds `pontoon` in the target directory of this program. If cargo runs this program, builds
/// `pontoon` first. `PONTOON_CI_BINARY` overrides both with an absolute path.
pub fn find() -> Result<PathBuf, String> {
    if let Some(binary) = env::var_os("PONTOON_CI_BINARY") {
        return Ok(binary.into());
    }
    let program = env::current_exe().map_err(|error| format!("this program has no path: {error}"))?;
    // target/debug/pontoon-sim, or target/debug/deps/some_test-0123.
    let directory = program
        .ancestors()
        .skip(1)
        .find(|directory| !directory.ends_with("deps"))
        .ok_or("this program is in no target directory: name the binary with --pontoon PATH")?;
    if let Some(cargo) = env::var_os("CARGO") {
        // `cargo test --workspace` has built the binary with the features of all tests. With other
        // features, cargo would compile every crate a second time.
        let build: &[&str] = match directory.ends_with("release") {
            true => &["build", "--release", "--package", "pontoon-cli"],
            false => &["test", "--no-run", "--workspace", "--test", "cli"],
        };
        let mut cargo = Command::new(cargo);
        // Cargo has set these variables for this program. The build script of `ring` watches them,
        // so they would make this build and the next one compile most crates again.
        for (name, _) in env::vars_os() {
            if ["CARGO_PKG_", "CARGO_MANIFEST_"].iter().any(|start| name.to_string_lossy().starts_with(start))
            {
                cargo.env_remove(name);
            }
        }
        let built = cargo
            .args(build)
            .arg("--quiet")
            .args(["--manifest-path", concat!(env!("CARGO_MANIFEST_DIR"), "/../../crates/cli/Cargo.toml")])
            .arg("--target-dir")
            .arg(directory.parent().expect("a profile's directory is in the target directory"))
            .status()
            .map_err(|error| format!("cannot start cargo: {error}"))?;
        if !built.success() {
            return Err("cannot build pontoon: see cargo's message above".to_string());
        }
    }
    let binary = directory.join("pontoon");
    let advice = "run `cargo build --package pontoon-cli`, or name it with --pontoon PATH";
    if binary.exists() { Ok(binary) } else { Err(format!("there is no {}: {advice}", binary.display())) }
}
