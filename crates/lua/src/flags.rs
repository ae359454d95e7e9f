//! Parses the shebang line of a script or function library, such as `#!lua flags=no-writes`.

#![expect(clippy::disallowed_methods, reason = "copies a part of the request, or a short name")]

/// Flags that a script or a function declares.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Flags(u8);

/// Names of Redis's flags, from the lowest bit to the highest. Only `no-writes` has an effect in
/// Pontoon.
const KNOWN: [&str; 5] = ["no-writes", "allow-oom", "allow-stale", "no-cluster", "allow-cross-slot-keys"];

const BAD_NAME: &str = "Library names can only contain letters, numbers, or underscores(_) and must be at least one character long";

impl Flags {
    /// Parses the flags in a script's shebang line. A script without a shebang has no flags.
    ///
    /// # Errors
    ///
    /// Returns Redis's error message if the shebang line is invalid.
    pub fn of(script: &[u8]) -> Result<Flags, String> {
        parse(script).map(|(flags, _)| flags)
    }

    /// Whether the script declares itself read-only with the `no-writes` flag.
    pub fn no_writes(self) -> bool {
        self.0 & 1 != 0
    }

    /// Names of the flags that are set, as Redis spells them: `no-writes`.
    pub fn names(self) -> impl Iterator<Item = &'static str> {
        (0..).zip(KNOWN).filter(move |(bit, _)| self.0 >> bit & 1 != 0).map(|(_, name)| name)
    }

    /// Encodes the flags as a bit set.
    pub fn bits(self) -> u8 {
        self.0
    }

    /// Decodes the result of [`bits`](Flags::bits). Returns `None` if an unknown bit is set.
    pub fn from_bits(bits: u8) -> Option<Flags> {
        (bits >> KNOWN.len() == 0).then_some(Flags(bits))
    }

    /// Adds a flag. Returns false if there is no such flag.
    pub(crate) fn add(&mut self, name: &[u8]) -> bool {
        let bit = KNOWN.iter().position(|known| known.as_bytes() == name);
        self.0 |= bit.map_or(0, |bit| 1 << bit);
        bit.is_some()
    }
}

/// Parses the first line of a script. Returns the flags, and the position at which the Lua text
/// starts. That's the end of the first line, so line numbers in errors stay correct.
pub(crate) fn parse(script: &[u8]) -> Result<(Flags, usize), String> {
    let mut flags = Flags::default();
    if !script.starts_with(b"#!") {
        return Ok((flags, 0));
    }
    let end = script.iter().position(|byte| *byte == b'\n').ok_or("Invalid script shebang")?;
    let line = String::from_utf8_lossy(script.get(..end).unwrap_or_default());
    let mut words = line.split_ascii_whitespace();
    let engine = words.next().unwrap_or_default();
    if engine != "#!lua" {
        return Err(format!("Unexpected engine in script shebang: {engine}"));
    }
    for word in words {
        let names = word.strip_prefix("flags=").ok_or(format!("Unknown lua shebang option: {word}"))?;
        for name in names.split(',').filter(|_| !names.is_empty()) {
            if !flags.add(name.as_bytes()) {
                return Err(format!("Unexpected flag in script shebang: {name}"));
            }
        }
    }
    Ok((flags, end))
}

/// Returns the name in a library's shebang line, such as `#!lua name=carts`.
///
/// # Errors
///
/// Returns Redis's error message, without an error code, if the line is missing or invalid.
pub fn library_name(library: &[u8]) -> Result<String, String> {
    let text = library.strip_prefix(b"#!").ok_or("Missing library metadata")?;
    let end = text.iter().position(|byte| *byte == b'\n').ok_or("Invalid library metadata")?;
    let line = String::from_utf8_lossy(text.get(..end).unwrap_or_default());
    let (engine, options) =
        line.split_once(|letter: char| letter.is_ascii_whitespace()).unwrap_or((&line, ""));
    if !engine.eq_ignore_ascii_case("lua") {
        return Err(format!("Engine '{engine}' not found"));
    }
    let mut name = None;
    for option in options.split_ascii_whitespace() {
        let value = option.split_once('=').filter(|(key, _)| key.eq_ignore_ascii_case("name"));
        let (_, value) = value.ok_or(format!("Invalid metadata value given: {option}"))?;
        if name.replace(value.trim_matches(['"', '\''])).is_some() {
            return Err("Invalid metadata value, name argument was given multiple times".into());
        }
    }
    Ok(parse_name(name.ok_or("Library name was not given")?.as_bytes())?)
}

/// Checks the name of a library or function.
pub(crate) fn parse_name(name: &[u8]) -> Result<String, &'static str> {
    const NAME_BYTES_MAX: usize = 256;
    if name.is_empty() || !name.iter().all(|byte| byte.is_ascii_alphanumeric() || *byte == b'_') {
        return Err(BAD_NAME);
    }
    if name.len() > NAME_BYTES_MAX {
        return Err("not executed: library and function names are limited to 256 bytes");
    }
    Ok(String::from_utf8_lossy(name).into())
}
