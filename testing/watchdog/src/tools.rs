//! Tools that some tests need, besides Rust and a C compiler.
//!
//! A test that lacks its tool returns early and says so. With `CI=true`, it fails instead.

use std::{
    env,
    io::{Write, stderr},
    process::Command,
    thread,
};

/// The Redis version whose replies Pontoon matches. Other versions reply differently.
const REDIS_VERSION: &str = "8.8.0";

/// Path of `redis-server` in the version whose replies Pontoon matches: the one that `.ci/install`
/// has installed, or the one in `PATH`. `PONTOON_REDIS_SERVER` overrides the path.
///
/// # Panics
///
/// If there is none, and `CI` is `true`.
#[must_use]
pub fn redis_server() -> Option<String> {
    let programs = match env::var("PONTOON_REDIS_SERVER") {
        Ok(program) => vec![program],
        Err(_) => places("redis", "redis-server"),
    };
    find(programs, &format!("{REDIS_VERSION} "), "redis")
}

/// Path of Debian's Redis 7.0, the oldest target of an export.
///
/// # Panics
///
/// If there is none, and `CI` is `true`.
#[must_use]
pub fn redis_7_server() -> Option<String> {
    find(places("redis-7", "redis-server"), "7.0.", "redis-7")
}

/// Path of Valkey 9.1.
///
/// # Panics
///
/// If there is none, and `CI` is `true`.
#[must_use]
pub fn valkey_server() -> Option<String> {
    find(places("valkey", "valkey-server"), "9.1.", "valkey")
}

/// Returns the path at which `.ci/install TOOL` puts a program, and its name for a search in
/// `PATH`.
fn places(tool: &str, program: &str) -> Vec<String> {
    vec![
        format!("{}/../../target/tools/{tool}/bin/{program}", env!("CARGO_MANIFEST_DIR")),
        program.to_string(),
    ]
}

/// Returns the first of these servers whose version begins with `wanted`.
fn find(programs: Vec<String>, wanted: &str, tool: &str) -> Option<String> {
    let server = if tool == "valkey" { "valkey-server" } else { "redis-server" };
    let is_right =
        |program: &String| version(program).is_some_and(|text| text.contains(&format!(" v={wanted}")));
    let found = programs.into_iter().find(is_right);
    let wanted = wanted.trim_end_matches([' ', '.']);
    let needed = format!("{server} in version {wanted} (`.ci/install {tool}` installs it)");
    if has(&needed, found.is_some()) { found } else { None }
}

/// Whether a program is installed, in any version. The program must support `--version`.
///
/// # Panics
///
/// If it isn't, and `CI` is `true`.
#[must_use]
pub fn has_program(program: &str) -> bool {
    has(program, version(program).is_some())
}

/// Returns `is_available`. If that is false, reports that the calling test is skipped because it
/// needs `tool`.
///
/// # Panics
///
/// If the tool isn't available, and `CI` is `true`.
#[must_use]
pub fn has(tool: &str, is_available: bool) -> bool {
    if !is_available {
        let is_ci = env::var_os("CI").is_some_and(|value| value == "true");
        assert!(!is_ci, "this test needs {tool}, and CI=true forbids skipping it");
        let test = thread::current().name().unwrap_or("a test").to_string();
        // `eprintln!` would be captured.
        writeln!(stderr(), "\nSKIPPED: {test} needs {tool}").expect("stderr is open");
    }
    is_available
}

fn version(program: &str) -> Option<String> {
    let output = Command::new(program).arg("--version").output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_tool_is_reported_and_fails_in_ci() {
        const IS_CHILD: &str = "PONTOON_TEST_LACKS_TOOL";
        if env::var_os(IS_CHILD).is_some() {
            return assert_eq!(redis_server(), None);
        }
        let run = |ci| {
            let mut child = Command::new(env::current_exe().expect("a test is a program"));
            child.args(["--exact", "tools::tests::a_missing_tool_is_reported_and_fails_in_ci"]);
            child
                .envs([(IS_CHILD, "1"), ("PONTOON_REDIS_SERVER", "/nowhere"), ("CI", ci)])
                .output()
                .expect("it starts")
        };
        let (elsewhere, in_ci) = (run(""), run("true"));
        assert!(elsewhere.status.success());
        assert!(String::from_utf8_lossy(&elsewhere.stderr).contains("needs redis-server"));
        assert!(!in_ci.status.success());
        assert!(String::from_utf8_lossy(&in_ci.stdout).contains("CI=true forbids skipping"));
    }
}
