//! Indexes store the results of analysis, so a change to a digest here needs a feature level.

use pontoon_random::Rng;
use pontoon_search::lowercase;
use sha2::{Digest, Sha256};

use super::{build, schema, string};

/// Inflected words of every language.
const SAMPLES: [(&str, &str); 28] = [
    ("arabic", "المكتبات والمعلمون يكتبونها بالمدرسة"),
    ("armenian", "գրքերում աշխատությունների սովորեցինք"),
    ("basque", "etxeetan liburuarekin ikasleentzat"),
    ("catalan", "cantàvem nacionalitats ràpidament"),
    ("danish", "undersøgelserne venligheden husenes"),
    ("dutch", "mogelijkheden gewerkte lichamelijke"),
    ("english", "running generously universities organization skies added biologists evening pasted"),
    ("finnish", "taloissamme kirjoittaminen ystävällisesti"),
    ("french", "continuellement chevaux finissaient nationalités"),
    ("german", "kindern häusern möglichkeiten schülerinnen"),
    ("greek", "ανθρώπων παιδιά αγαπούσαμε γεγονότα"),
    ("hindi", "लड़कियों किताबें जाएंगे"),
    ("hungarian", "házakban barátaimmal könyveket"),
    ("indonesian", "membacakan pelajaran bukunya"),
    ("irish", "bhfear filíochta ceannaímid"),
    ("italian", "abbandonarlo velocemente nazionalità"),
    ("lithuanian", "namuose knygomis dirbančių"),
    ("nepali", "किताबहरू घरमा गरेको"),
    ("norwegian", "mulighetene bøkenes arbeidende"),
    ("portuguese", "informações rapidamente cantávamos"),
    ("romanian", "copiilor frumoasele naționalității"),
    ("russian", "красивейшими книгами прочитавшись"),
    ("serbian", "knjigama градовима najlepših"),
    ("spanish", "corriendo canciones rápidamente dándoselo"),
    ("swedish", "möjligheterna böckernas arbetande"),
    ("tamil", "புத்தகங்கள் வீட்டிலிருந்து படிக்கிறார்கள்"),
    ("turkish", "kitaplarımızdan evlerinde geliyormuşsunuz"),
    ("yiddish", "קינדערלעך געשריבענע אַרבעטן"),
];

fn digest(bytes: &[u8]) -> u64 {
    u64::from_be_bytes(*Sha256::digest(bytes).first_chunk().unwrap())
}

#[test]
fn the_lowercase_table_is_frozen() {
    assert_eq!(lowercase("ÄΩЖİǅ Aß".as_bytes()), "äωжiǆ aß".as_bytes());
    assert_eq!(lowercase(b"A\xff\xc3B"), &b"a\xff\xc3b"[..]);
    // Only the first two planes have letters with case.
    let all: String = ('\0'..'\u{20000}').collect();
    let lower = lowercase(all.as_bytes());
    if char::UNICODE_VERSION == (17, 0, 0) {
        let expected: String = all.chars().filter_map(|letter| letter.to_lowercase().next()).collect();
        assert!(lower == expected.as_bytes());
    }
    assert_eq!(digest(&lower), 17_966_358_365_199_406_229);
}

#[test]
fn the_stemmers_and_stop_words_are_frozen() {
    assert_eq!(frostem::Algorithm::all().len(), SAMPLES.len());
    let mut rows = Vec::new();
    for (language, sample) in SAMPLES {
        let schema = schema(&format!("LANGUAGE {language} SCHEMA t TEXT"));
        let row = build(&schema, &[string(sample)]).unwrap();
        assert!(row.postings().count() > row.length() as usize, "{language} has no stems");
        // Splices of the sample reach many more rules.
        let letters: Vec<char> = format!("{sample} the of ").chars().collect();
        let mut rng = Rng::new(1);
        let mut text = sample.to_owned();
        for _ in 0..500 {
            text.extend(letters.iter().skip(rng.below(letters.len() as u64) as usize).take(6));
        }
        rows.extend_from_slice(build(&schema, &[string(&text)]).unwrap().encoded());
    }
    assert_eq!(digest(&rows), 14_769_089_517_994_453_748);
}
