//! Sizes, durations and dates as text: `64MiB`, `500ms`, `2026-12-24T03:06:09Z`.

use std::{
    fmt,
    str::FromStr,
    time::{Duration, UNIX_EPOCH},
};

use pontoon_kv::limits::parse_size;
use serde::{Deserialize, Deserializer, de};

/// A number of bytes, in the syntax of [`parse_size`]: `1048576`, `64KiB`, `1.5GiB` or `4gb`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ByteSize(pub u64);

/// A limit in bytes. `-1` and `never` mean no limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ByteBound(pub Option<u64>);

/// A duration with its unit: `500ms`, `5s`, `10m`, `1h`, `30d`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HumanDuration(pub Duration);

impl FromStr for ByteSize {
    type Err = String;

    fn from_str(text: &str) -> Result<ByteSize, String> {
        parse_size(text.trim())
            .map(ByteSize)
            .ok_or_else(|| format!("{text:?} isn't a size: use a number of bytes, or a unit as in 64MiB"))
    }
}

impl fmt::Display for ByteSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        bytesize::ByteSize(self.0).fmt(f)
    }
}

impl FromStr for ByteBound {
    type Err = String;

    fn from_str(text: &str) -> Result<ByteBound, String> {
        if matches!(text.trim(), "-1" | "never") {
            return Ok(ByteBound(None));
        }
        let size: ByteSize = text.parse().map_err(|error| format!("{error}, or -1 for no limit"))?;
        Ok(ByteBound(Some(size.0)))
    }
}

impl fmt::Display for ByteBound {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            None => f.write_str("-1"),
            Some(bytes) if bytes.is_multiple_of(1 << 20) => write!(f, "{}MiB", bytes >> 20),
            Some(bytes) => write!(f, "{bytes}"),
        }
    }
}

impl FromStr for HumanDuration {
    type Err = String;

    fn from_str(text: &str) -> Result<HumanDuration, String> {
        // humantime would read `10M` as ten months.
        if text.split(|letter: char| !letter.is_alphabetic()).any(|unit| unit == "M") {
            return Err(format!("{text:?} is ambiguous: use m for minutes, or d for days"));
        }
        match humantime::parse_duration(text.trim()) {
            // A longer duration could overflow a deadline.
            Ok(duration) if u64::try_from(duration.as_millis()).is_ok() => Ok(HumanDuration(duration)),
            _ => Err(format!(
                "{text:?} isn't a duration: use a number with a unit (ms, s, m, h, d), such as 500ms or 5s"
            )),
        }
    }
}

impl fmt::Display for HumanDuration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        humantime::format_duration(self.0).fmt(f)
    }
}

/// Formats a Unix time as `2026-12-24T03:06:09Z`.
pub fn utc(unix_seconds: u64) -> String {
    /// The end of the year 9999. humantime can't format a later time.
    const SECONDS_MAX: u64 = 253_402_300_799;
    let time = UNIX_EPOCH + Duration::from_secs(unix_seconds.min(SECONDS_MAX));
    humantime::format_rfc3339_seconds(time).to_string()
}

/// Converts a configuration file value to the equivalent command-line text.
pub fn flag_text(value: &toml::Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_string)
}

fn deserialize_text<'de, D: Deserializer<'de>, T: FromStr<Err = String>>(
    deserializer: D,
) -> Result<T, D::Error> {
    flag_text(&toml::Value::deserialize(deserializer)?).parse().map_err(de::Error::custom)
}

impl<'de> Deserialize<'de> for ByteSize {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<ByteSize, D::Error> {
        deserialize_text(deserializer)
    }
}

impl<'de> Deserialize<'de> for ByteBound {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<ByteBound, D::Error> {
        deserialize_text(deserializer)
    }
}

impl<'de> Deserialize<'de> for HumanDuration {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<HumanDuration, D::Error> {
        deserialize_text(deserializer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_parsed_with_binary_and_decimal_units() {
        for (text, bytes) in [
            ("0", Some(0)),
            ("1000", Some(1000)),
            ("64KiB", Some(64 << 10)),
            ("64 mib", Some(64 << 20)),
            ("1.5GiB", Some(3 << 29)),
            ("4Gi", Some(4 << 30)),
            ("4gb", Some(4 << 30)),
            ("2kB", Some(2048)),
            ("64M", Some(64_000_000)),
            ("1.000", None),
            ("1,5GiB", None),
            ("-1", None),
            ("", None),
            ("MiB", None),
            ("1.2.3KiB", None),
            ("18446744073709551616", None),
            ("99999999999TiB", None),
            ("18446744073709551615.000000001TiB", None),
        ] {
            assert_eq!(text.parse::<ByteSize>().ok().map(|size| size.0), bytes, "{text:?}");
        }
    }

    #[test]
    fn a_time_is_formatted_as_a_utc_date() {
        assert_eq!(utc(1_798_081_569), "2026-12-24T03:06:09Z");
        assert_eq!(utc(u64::MAX), "9999-12-31T23:59:59Z");
    }

    #[test]
    fn minus_one_and_never_mean_no_limit() {
        assert_eq!("-1".parse(), Ok(ByteBound(None)));
        assert_eq!("never".parse(), Ok(ByteBound(None)));
        assert_eq!("1KiB".parse(), Ok(ByteBound(Some(1024))));
        assert!("-2".parse::<ByteBound>().is_err());
    }

    #[test]
    fn a_duration_requires_a_unit() {
        assert_eq!("500ms".parse(), Ok(HumanDuration(Duration::from_millis(500))));
        assert_eq!("1.5s".parse(), Ok(HumanDuration(Duration::from_millis(1500))));
        assert_eq!("2h".parse(), Ok(HumanDuration(Duration::from_secs(7200))));
        assert_eq!("30d".parse(), Ok(HumanDuration(Duration::from_secs(30 * 86_400))));
        assert!("5".parse::<HumanDuration>().is_err());
        assert!("10M".parse::<HumanDuration>().is_err());
        assert!("s".parse::<HumanDuration>().is_err());
    }
}
