//! Random commands have the same results on split and unsplit documents.

use pontoon_kv::{
    Database, DiskSpace, FeatureLevel, Outcome, Reply,
    fuzz::{free_all, restored, with_split_threshold},
    json::Node,
};
use pontoon_random::short_or_long;

use super::{array, execute_with};
use crate::common::*;

/// `@` is a path, `#` an index, `&` a value, and `%` a patch.
const REQUESTS: &str = "GET k @,GET k @ @,MGET k other @,RESP k @,TYPE k @,STRLEN k @,ARRLEN k @,OBJLEN k @,\
    OBJKEYS k @,ARRINDEX k @ 1 # #,DEBUG MEMORY k @,SET k @ &,SET k @.a & NX,SET k @.new &,SET k @ & XX,\
    MSET k @ & k @ &,MERGE k @ &,MERGE k @ %,MERGE k $ %,DEL k @,FORGET k @,CLEAR k @,TOGGLE k @,\
    NUMINCRBY k @ 99,NUMMULTBY k @ 0,NUMPOWBY k @ 2,STRAPPEND k @ \"more\",ARRAPPEND k @ & &,\
    ARRINSERT k @ # & &,ARRPOP k @ #,ARRTRIM k @ # #";
const OTHER_REQUESTS: [&str; 7] = [
    "COPY k other REPLACE",
    "COPY other k REPLACE",
    "RENAME other k",
    "PEXPIRE k 30",
    "PTTL k",
    "FT.SEARCH i * RETURN 3 $.a.b $.b[0,2] $",
    "FT.SEARCH i @n:[1~99]|@m:[1~99] NOCONTENT",
];
const WIDE_STEPS: [&str; 7] = [".*", "..a", "..*", "[?(@.a)]", "[?(@!=$.a)]", "[0]", ".b"];

struct Twins {
    /// Each group has its own threshold for splitting.
    groups: [(Group, usize); 2],
    disk_space: DiskSpace,
}

impl Twins {
    fn each<T>(&mut self, work: impl Fn(&mut Group) -> T) -> [T; 2] {
        self.groups
            .each_mut()
            .map(|(group, bytes)| with_split_threshold(Database::FIRST, *bytes, || work(group)))
    }

    /// Quotes have no special meaning in `line`, and `~` is a space inside a word.
    fn serve(&mut self, line: &str) -> Reply {
        let request = words(&Vec::from_iter(line.split(' ').map(|word| word.replace('~', " "))));
        let disk_space = self.disk_space;
        let [unsplit, split] = self.each(|group| match request.is_read() {
            true => group.machine.read(&request).unwrap(),
            false => execute_with(group, disk_space, request.clone()),
        });
        assert_eq!(unsplit, split, "{line}");
        split
    }
}

struct Generator {
    rng: Rng,
    children_max: usize,
    string_bytes_max: usize,
}

impl Generator {
    fn request(&mut self, document: Node) -> String {
        let (template, mut target) = (*self.rng.pick(&Vec::from_iter(REQUESTS.split(','))), document);
        let mut line = "JSON.".to_owned();
        for letter in template.chars() {
            line += &match letter {
                '@' => {
                    target = document;
                    self.path(&mut target)
                }
                '#' => self.index(target),
                '&' => self.value(8),
                '%' => self.patch(target),
                _ => letter.to_string(),
            };
        }
        line
    }

    /// Draws a path that mostly follows the document, and moves `node` along.
    fn path(&mut self, node: &mut Node) -> String {
        let mut path = if self.rng.one_in(5) { "" } else { "$" }.to_owned();
        while let children @ [_, ..] = &Vec::from_iter(node.children())[..]
            && !self.rng.one_in(if path.len() > 1 { 3 } else { 10 })
        {
            let [at, second, third] = [(); 3].map(|()| self.rng.index(children.len()));
            let selector = |at: usize| match children[at].name() {
                [] if at.is_multiple_of(3) => format!("-{}", children.len() - at),
                [] => at.to_string(),
                name => String::from_utf8_lossy(name).into(),
            };
            path += &match self.rng.below(12) {
                0 => self.rng.pick(&WIDE_STEPS).to_string(),
                1 => format!("[{}:{}:{}]", self.index(*node), self.index(*node), 1 + at % 2),
                2 | 3 => format!("[{}]", [at, second, third].map(selector).join(",")),
                _ => format!("[{}]", selector(at)),
            };
            *node = children[at];
        }
        if path.is_empty() { ".".into() } else { path }
    }

    fn index(&mut self, array: Node) -> String {
        let len = array.children().count() as i64;
        (self.rng.below(2 * len as u64 + 3) as i64 - len - 1).to_string()
    }

    /// Draws a value with up to about `size` scalars.
    fn value(&mut self, size: usize) -> String {
        match self.rng.index(4 + size) {
            0 => self.rng.pick(&["null", "true", "[]", "{}", r#""]\"{""#]).to_string(),
            1 | 2 => self.rng.below(3).to_string(),
            3 | 4 => format!("\"{}\"", "x".repeat(self.rng.index(self.string_bytes_max))),
            _ => {
                let (len, is_array) = (1 + self.rng.index(self.children_max.min(size)), self.rng.one_in(2));
                let child = |at| match is_array {
                    true => self.value(size / len),
                    false => format!("{}:{}", self.name(at), self.value(size / len)),
                };
                let children = Vec::from_iter((0..len).map(child)).join(",");
                if is_array { format!("[{children}]") } else { format!("{{{children}}}") }
            }
        }
    }

    fn name(&mut self, number: usize) -> String {
        match number {
            _ if self.rng.one_in(50) => format!("\"{}\"", "n".repeat(self.string_bytes_max)),
            0..3 => format!("\"{}\"", ["a", "b", ""][number]),
            _ => format!("\"{number}\""),
        }
    }

    fn patch(&mut self, old: Node) -> String {
        let number = self.rng.index(9);
        let mut members = vec![format!("{}:{}", self.name(number), self.value(4))];
        for member in old.children().filter(|member| !member.name().is_empty()) {
            let change = match self.rng.below(12) {
                0 => "null".into(),
                1 => self.value(2),
                2..6 if member.is_container() => self.patch(member),
                _ => continue,
            };
            members.push(format!("{}:{change}", String::from_utf8_lossy(member.name())));
        }
        self.rng.shuffle(&mut members);
        format!("{{{}}}", members.join(","))
    }
}

/// Each write also verifies the whole state, which finds leaked pages and stale indexes.
#[test]
fn splitting_changes_no_reply_and_leaks_no_record() {
    for_seeds(0..short_or_long(16, 1_000), |seed| {
        let mut rng = Rng::new(seed);
        let (size, children_max, string_bytes_max) =
            *rng.pick(&[(40, 4, 9), (60, 8, 40), (300, 200, 150), (60, 30, 1_500), (20, 5, 5_000)]);
        let generator = &mut Generator { rng: rng.fork(), children_max, string_bytes_max };
        let thresholds = [usize::MAX, *rng.pick(&[0, 8, 40, 300, 4096])];
        let groups = thresholds.map(|bytes| (Group::at_level(FeatureLevel::FIRST), bytes));
        let twins = &mut Twins { groups, disk_space: DiskSpace::Enough };
        for round in 0..150 {
            if round == 10 {
                assert_eq!(twins.each(Group::upgrade), [Outcome::Done, Outcome::Done]);
                let create =
                    "FT.CREATE i ON JSON PREFIX 1 k SCHEMA $.a.a.a AS n NUMERIC $.b[0].b AS m NUMERIC";
                assert_eq!(twins.serve(create), Reply::Ok);
            }
            if round % 5 == 0 {
                twins.each(|group| group.idle(5));
            }
            let text = match twins.serve("JSON.GET k") {
                Reply::Bytes(text) if (size..200_000).contains(&text.len()) && !rng.one_in(50) => text,
                _ => {
                    let [a, b] = [size, size / 2].map(|size| generator.value(size));
                    let text = if rng.one_in(3) { a } else { format!(r#"{{"a":{a},"b":{b}}}"#) };
                    assert_eq!(twins.serve(&format!("JSON.SET k $ {text}")), Reply::Ok);
                    continue;
                }
            };
            match rng.below(40) {
                0 => _ = twins.each(|group| group.machine = open(restored(group.machine.store()))),
                1 => {
                    let restore =
                        words(&[&b"RESTORE"[..], b"k", b"0", &string(twins.serve("DUMP k")), b"REPLACE"]);
                    assert_eq!(twins.each(|group| group.execute(restore.clone())), [Reply::Ok, Reply::Ok]);
                }
                2 | 3 if round > 20 => {
                    twins.disk_space = if rng.one_in(3) { DiskSpace::Low } else { DiskSpace::Enough };
                }
                4..10 if round > 20 => _ = twins.serve(rng.pick::<&str>(&OTHER_REQUESTS)),
                _ => _ = twins.serve(&generator.request(Node::new(&text))),
            }
        }
        twins.serve("DEL k other");
        twins.each(|group| {
            free_all(&mut group.machine);
            assert_eq!(group.pairs(CHUNK), []);
        });
    });
}

/// The arrays have several leaves, whose tiny elements are mixed with long and split ones.
#[test]
fn splitting_barely_raises_the_cost_of_a_long_slice() {
    for_seeds(0..short_or_long(8, 300), |seed| {
        let rng = &mut Rng::new(seed);
        let (rarity, len) = (*rng.pick(&[300, 3_000, 1 << 30]), 2_000 + rng.index(8_000));
        let element = |rng: &mut Rng| match rng.below(rarity) {
            0 => format!("\"{}\"", "x".repeat(*rng.pick(&[300, 1_790, 1_791, 5_000]))),
            1 if rng.one_in(4) => array("1", 2_100),
            _ => rng.below(12).to_string(),
        };
        let groups = [usize::MAX, 4096].map(|bytes| (Group::new(), bytes));
        let twins = &mut Twins { groups, disk_space: DiskSpace::Enough };
        let elements = Vec::from_iter((0..len).map(|_| element(rng))).join(",");
        let (path, text) = match rng.one_in(3) {
            true => ("$", format!("[{elements}]")),
            false => ("$.a", format!(r#"{{"a":[{elements}]}}"#)),
        };
        assert_eq!(twins.serve(&format!("JSON.SET k $ {text}")), Reply::Ok);
        let mut text_bytes = text.len();
        for _ in 0..10 {
            let start = *rng.pick(&[0, 1, len / 3]);
            let slice =
                format!("{path}[{start}:-{}:{}]", 1 + rng.index(len / 3), rng.pick(&[1, 1, 2, 7, 900]));
            let values = Vec::from_iter((0..=rng.index(len / 2)).map(|_| element(rng))).join(" ");
            let request = match rng.below(7) {
                0 => format!("CLEAR k {slice}"),
                1 => format!("SET k {slice} {}", rng.pick(&["1", "12345678"])),
                2 => format!("NUMINCRBY k {slice} 995"),
                3 => format!("DEL k {slice}"),
                4 => format!("MERGE k {slice} 7"),
                5 => format!("ARRAPPEND k {path} {values}"),
                _ => format!("ARRINSERT k {path} {start} {values}"),
            };
            twins.disk_space = if rng.one_in(5) { DiskSpace::Low } else { DiskSpace::Enough };
            let before = twins.each(|group| group.machine.steps());
            twins.serve(&format!("JSON.{request}"));
            let after = twins.each(|group| group.machine.steps());
            let [unsplit, split] = [0, 1].map(|twin| after[twin] - before[twin]);
            // Joining the elements into a text takes a fraction of a step for each.
            let joining = (text_bytes + request.len()) as u64 / 10;
            assert!(split < 2 * unsplit + joining, "{request:.50}: {unsplit} and {split} steps");
            text_bytes = string(twins.serve("JSON.GET k")).len();
        }
        twins.serve("DEL k");
        twins.each(|group| {
            free_all(&mut group.machine);
            assert_eq!(group.pairs(CHUNK), []);
        });
    });
}
