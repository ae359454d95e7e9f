//! The `notify-keyspace-events` flags, with the same letters and order as in Redis 8.8.

/// The letter for each flag, lowest bit first. `d` selects module events, which here means JSON.
/// `a` selects array events, and so has no effect.
const LETTERS: &str = "g$lshzxetdanKE";

/// The flags for which the letter `A` stands.
const ALL_CLASSES: u16 = (1 << 11) - 1;

/// A set of `notify-keyspace-events` flags, one bit per letter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct EventFlags(pub u16);

impl EventFlags {
    /// All flags.
    pub const MAX: EventFlags = EventFlags((1 << LETTERS.len()) - 1);

    /// Describes the valid texts, for error messages.
    pub const VALID: &str = "letters of 'Ag$lshzxeKEtdna'. Pontoon has no events for misses (m), \
                             overwritten keys (o), changed types (c) or fields (STIV)";

    /// Parses letters in any order. `None`: a letter is unknown.
    pub fn parse(text: &str) -> Option<EventFlags> {
        let bits = |letter| LETTERS.find(letter).map(|at| 1 << at).or((letter == 'A').then_some(ALL_CLASSES));
        text.chars().try_fold(0, |all, letter| Some(all | bits(letter)?)).map(EventFlags)
    }

    /// Formats the flags as the shortest equivalent string of letters.
    pub fn letters(self) -> String {
        let has_all = self.0 & ALL_CLASSES == ALL_CLASSES;
        let rest = EventFlags(if has_all { self.0 & !ALL_CLASSES } else { self.0 });
        has_all.then_some('A').into_iter().chain(LETTERS.chars().filter(|letter| rest.has(*letter))).collect()
    }

    /// Whether any notification can be sent.
    pub fn are_on(self) -> bool {
        (self.has('K') || self.has('E')) && (self.0 & ALL_CLASSES != 0 || self.has('n'))
    }

    pub(crate) fn has(self, letter: char) -> bool {
        LETTERS.find(letter).is_some_and(|at| self.0 >> at & 1 == 1)
    }

    /// Whether the flags include the class of an event.
    pub(crate) fn includes(self, event: &str) -> bool {
        self.has(match event {
            "new" => 'n',
            "expired" => 'x',
            "evicted" => 'e',
            "set" | "setrange" | "setbit" | "append" | "incrby" | "incrbyfloat" | "pfadd" => '$',
            "rpush" | "rpop" | "sortstore" => 'l',
            _ => match event.chars().next() {
                Some(class @ ('l' | 's' | 'h' | 'z')) => class,
                Some('g') => 'z',
                Some('x') => 't',
                Some('j') => 'd',
                _ => 'g',
            },
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_are_formatted_in_the_order_of_redis() {
        let cases = [
            ("", ""),
            ("KA", "AK"),
            ("EKg", "gKE"),
            ("Ex", "xE"),
            ("Kn", "nK"),
            ("EnA", "AnE"),
            ("g$lshzxetd", "g$lshzxetd"),
            ("g$lshzxetda", "A"),
        ];
        for (given, shown) in cases {
            assert_eq!(EventFlags::parse(given).unwrap().letters(), shown);
        }
    }

    #[test]
    fn flags_for_unsupported_events_are_refused() {
        for letter in "mocSTIVQ".chars() {
            assert_eq!(EventFlags::parse(&format!("KA{letter}")), None);
        }
    }
}
