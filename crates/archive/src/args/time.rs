//! The points in time that `--since` and `--until` take.

use chrono::DateTime;
use pontoon_cli_support::terminal::units::HumanDuration;

use super::now_ms;

/// The layouts of ISO 8601, of systemd, of mail and HTTP, and of `date`. Each has an offset,
/// because a time without one might be intended as local time.
const LAYOUTS: [&str; 11] = [
    "%FT%T%.f %#z",
    "%F %T%.f %#z",
    "%FT%R %#z",
    "%F %R %#z",
    "%Y%m%dT%H%M%S%.f%#z",
    "%a %F %T%.f %#z",
    "%a, %d %b %Y %T %#z",
    "%a %b %d %T %#z %Y",
    "%a %b %d %I:%M:%S %p %#z %Y",
    "%a %d %b %T %#z %Y",
    "%a %d %b %Y %I:%M:%S %p %#z",
];

/// Parses a time with its zone, a Unix time or an age, and returns the Unix time in milliseconds.
pub(super) fn unix_ms(text: &str) -> Result<u64, &'static str> {
    let text = text.trim();
    let ago =
        || Some(now_ms().saturating_sub(text.parse::<HumanDuration>().ok()?.0.as_millis().try_into().ok()?));
    timestamp(text).or_else(|| unix_time(text)).or_else(ago).ok_or(
        "use a date and a time that ends in Z, UTC or an offset, such as 2026-12-24T03:06:09Z or \
         2026-12-24T05:06+02:00, a Unix time, or an age such as 10m",
    )
}

fn timestamp(text: &str) -> Option<u64> {
    // Other abbreviations stand for several zones.
    let text = text.to_ascii_uppercase().replace("+0000 UTC", "Z").replace("UTC", "Z").replace("GMT", "Z");
    // ISO 8601 also allows a decimal comma.
    let text = if text.contains(", ") { text } else { text.replace(',', ".") };
    let time = LAYOUTS.iter().find_map(|layout| DateTime::parse_from_str(&text, layout).ok())?;
    time.timestamp_millis().try_into().ok()
}

/// Parses milliseconds as in the audit log, or seconds as from `date +%s`.
fn unix_time(text: &str) -> Option<u64> {
    let digits = text.trim_start_matches("unix_ms=").trim_start_matches('@');
    let number: u64 = digits.parse().ok()?;
    match digits.len() {
        13 => Some(number),
        // Without the @, 2026122403 is more likely a date and an hour.
        10 if text.starts_with(['@', '1']) => Some(number * 1000),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_unambiguous_time_is_accepted() {
        let times = "2026-12-24T03:06:00Z|2026-12-24t03:06z|2026-12-24 05:06+02:00|2026-12-24T00:36:00-02:30|\
            2026-12-24 08:51:00 +0545|2026-12-24T04:06:00+01|2026-12-24 03:06:00 UTC|2026-12-24 03:06 GMT|\
            2026-12-24T03:06:00,000456789+00:00|2026-12-24 03:06:00 +0000 UTC|20261224T030600Z|\
            Thu 2026-12-24 03:06:00 UTC|Thu, 24 Dec 2026 05:06:00 +0200|Thu, 24 Dec 2026 03:06:00 GMT|\
            Thu Dec 24 03:06:00 UTC 2026|Thu Dec 24 03:06:00 AM UTC 2026|Thu 24 Dec 03:06:00 UTC 2026|\
            Thu 24 Dec 2026 03:06:00 AM UTC|1798081560000|unix_ms=1798081560000|1798081560|@1798081560";
        for time in times.split('|') {
            assert_eq!(unix_ms(time), Ok(1_798_081_560_000), "{time}");
        }
        assert_eq!(unix_ms("2026-12-24 03:06:09.123Z"), Ok(1_798_081_569_123));
        let before = now_ms();
        let ago = unix_ms("10m").unwrap();
        assert!((before..=now_ms()).contains(&(ago + 600_000)));
    }

    #[test]
    fn no_zone_or_date_is_guessed() {
        for time in [
            "",
            "T03:06:09",
            "T03:06:09+2",
            "T03:06:09+24:00",
            "T03:06:09Z+02:00",
            " 03:06 CST",
            " 03:06 UTC+2",
        ] {
            assert!(unix_ms(&format!("2026-12-24{time}")).is_err(), "{time}");
        }
        for time in ["24-12-26 03:06Z", "20261224", "2026122403", "20261224030609", "10", "03:06Z"] {
            assert!(unix_ms(time).is_err(), "{time}");
        }
    }
}
