//! Geospatial commands. A geo set is a sorted set whose scores encode coordinates.

use bytes::Bytes;

use super::sorted_sets::{Add, NOT_A_FLOAT, add_scores, load};
use crate::{
    Call, CommandError, Failure, Reply,
    data::{
        collection::{Direction, SortedSet},
        read_ahead::Upcoming,
    },
    exec::spec::*,
    redis::{
        argv::{Options, Word},
        geohash::{Position, SCORES, Shape},
        numbers::parse_double,
    },
    store::layout::corrupt,
};

const READS: Class = class(&[READONLY]).of(Categories::GEO);
const SEARCHES: Class = READS.and(RETURNS_VALUES);
const STORES: Class = class(&[WRITE, DENYOOM]).of(Categories::GEO);

pub(crate) const SPECS: &[Spec] = &[
    spec(304, "geoadd", -5, STORES, FIRST, Writes("zadd"), geoadd)
        .takes("<key> [NX|XX] [CH] {<longitude> <latitude> <member>}...")
        .summary("Adds positions"),
    spec(305, "geodist", -4, READS, FIRST, Reads, geodist)
        .takes("<key> <member1> <member2> [M|KM|FT|MI]")
        .summary("Returns the distance between two members"),
    spec(306, "geohash", -2, READS, FIRST, Reads, geohash)
        .takes("<key> [<member>...]")
        .summary("Returns positions as standard geohashes of 11 characters"),
    spec(307, "geopos", -2, READS, FIRST, Reads, |call| of_members(call, Reply::NullArray, coordinates))
        .takes("<key> [<member>...]")
        .summary("Returns longitudes and latitudes of members"),
    spec(308, "geosearch", -7, SEARCHES, FIRST, Reads, geosearch)
        .takes(
            "<key> {FROMMEMBER <member>|FROMLONLAT <longitude> <latitude>} {BYRADIUS <radius>|BYBOX \
             <width> <height>} M|KM|FT|MI [ASC|DESC] [COUNT <count> [ANY]] [WITHCOORD] [WITHDIST] \
             [WITHHASH]",
        )
        .summary("Returns the members in a circle or a rectangle"),
    spec(309, "geosearchstore", -8, STORES, FIRST_TWO, Stores("geosearchstore"), geosearchstore)
        .takes(
            "<destination> <source> {FROMMEMBER <member>|FROMLONLAT <longitude> <latitude>} {BYRADIUS \
             <radius>|BYBOX <width> <height>} M|KM|FT|MI [ASC|DESC] [COUNT <count> [ANY]] [STOREDIST]",
        )
        .summary("Stores the members in a circle or a rectangle"),
    spec(
        310,
        "georadius",
        -6,
        STORES.and(RETURNS_VALUES),
        Keys::AnyAndNamed(|args| keys_of_georadius(args, 5)),
        Copies("georadiusstore"),
        |call| around_position(call, Form::Radius),
    )
    .returns(count_option)
    .takes(
        "<key> <longitude> <latitude> <radius> M|KM|FT|MI [ASC|DESC] [COUNT <count> [ANY]] [WITHCOORD] \
         [WITHDIST] [WITHHASH] [STORE|STOREDIST <key>]",
    )
    .summary("Returns or stores the members around a position"),
    spec(311, "georadius_ro", -6, SEARCHES, FIRST, Reads, |call| around_position(call, Form::RadiusRead))
        .takes(
            "<key> <longitude> <latitude> <radius> M|KM|FT|MI [ASC|DESC] [COUNT <count> [ANY]] [WITHCOORD] \
             [WITHDIST] [WITHHASH]",
        )
        .summary("Returns the members around a position"),
    spec(
        312,
        "georadiusbymember",
        -5,
        STORES.and(RETURNS_VALUES),
        Keys::AnyAndNamed(|args| keys_of_georadius(args, 4)),
        Copies("georadiusstore"),
        |call| around_member(call, Form::Radius),
    )
    .returns(count_option)
    .takes(
        "<key> <member> <radius> M|KM|FT|MI [ASC|DESC] [COUNT <count> [ANY]] [WITHCOORD] [WITHDIST] \
         [WITHHASH] [STORE|STOREDIST <key>]",
    )
    .summary("Returns or stores the members around a member"),
    spec(313, "georadiusbymember_ro", -5, SEARCHES, FIRST, Reads, |call| {
        around_member(call, Form::RadiusRead)
    })
    .takes(
        "<key> <member> <radius> M|KM|FT|MI [ASC|DESC] [COUNT <count> [ANY]] [WITHCOORD] [WITHDIST] \
         [WITHHASH]",
    )
    .summary("Returns the members around a member"),
];

fn position(call: &mut Call, set: &SortedSet, member: &[u8]) -> Result<Option<Position>, Failure> {
    let score = set.score(call, member)?;
    let has_position = |score: &f64| SCORES.contains(score) || !call.rules().checks_geohashes;
    Ok(score.filter(has_position).map(Position::of_score))
}

fn parse_position(longitude: &[u8], latitude: &[u8]) -> Result<Position, CommandError> {
    let (longitude, latitude) =
        (parse_double(longitude).ok_or(NOT_A_FLOAT)?, parse_double(latitude).ok_or(NOT_A_FLOAT)?);
    Position::new(longitude, latitude).ok_or_else(|| {
        CommandError::from(format!("ERR invalid longitude,latitude pair {longitude:.6},{latitude:.6}"))
    })
}

/// Parses a unit of length, and returns its length in meters.
fn parse_unit(text: &[u8]) -> Result<f64, CommandError> {
    match &*Word::new(text) {
        "m" => Ok(1.0),
        "km" => Ok(1000.0),
        "ft" => Ok(0.3048),
        "mi" => Ok(1609.34),
        _ => Err(CommandError::new("ERR unsupported unit provided. please use M, KM, FT, MI")),
    }
}

/// Formats a distance with four digits after the decimal point.
fn distance_text(distance: f64) -> Bytes {
    let parts = (distance * 10_000.0).round_ties_even() as u64;
    format!("{}.{:04}", parts / 10_000, parts % 10_000).into()
}

fn coordinates(position: Position) -> Reply {
    Reply::Array([position.longitude, position.latitude].map(|angle| Reply::Double(angle.into())).into())
}

fn geoadd(call: &mut Call) -> Result<Reply, Failure> {
    call.spend_on_float_args(&call.args()[1..])?;
    let mut add = Add::default();
    let mut rest = &call.args()[1..];
    while let [option, behind @ ..] = rest {
        match &*Word::new(option) {
            "nx" => add.if_missing = true,
            "xx" => add.if_present = true,
            "ch" => add.counts_changes = true,
            _ => break,
        }
        rest = behind;
    }
    let (triples, incomplete) = rest.as_chunks();
    if !incomplete.is_empty() || triples.is_empty() || add.if_missing && add.if_present {
        return Err(CommandError::SYNTAX.into());
    }
    let mut scores = Vec::with_capacity(triples.len());
    for [longitude, latitude, member] in triples {
        scores.push((parse_position(longitude, latitude)?.score(), member));
    }
    add_scores(call, add, scores)
}

/// `GEODIST key member member [unit]`
fn geodist(call: &mut Call) -> Result<Reply, Failure> {
    let args = call.args();
    let unit = match &args[3..] {
        [] => 1.0,
        [unit] => parse_unit(unit)?,
        _ => return Err(CommandError::SYNTAX.into()),
    };
    let set = load(call, &args[0])?;
    let (from, to) = (position(call, &set, &args[1])?, position(call, &set, &args[2])?);
    let distance = from.zip(to).map(|(from, to)| from.distance(to) / unit);
    Ok(distance.map_or(Reply::Nil, |distance| Reply::Bytes(distance_text(distance))))
}

fn geohash(call: &mut Call) -> Result<Reply, Failure> {
    of_members(call, Reply::Nil, |position| Reply::Bytes(position.geohash().into()))
}

fn of_members(call: &mut Call, missing: Reply, describe: fn(Position) -> Reply) -> Result<Reply, Failure> {
    let [key, members @ ..] = call.args() else { unreachable!("the arity is checked") };
    let set = load(call, key)?;
    let mut replies = Vec::with_capacity(members.len());
    let mut members = Upcoming::new(call, members);
    while let Some(member) = members.next(call, |probe, member| set.score(probe, member)) {
        replies.push(position(call, &set, member)?.map_or_else(|| missing.clone(), describe));
    }
    Ok(Reply::Array(replies))
}

/// `GEOSEARCH key FROMMEMBER member | FROMLONLAT longitude latitude BYRADIUS radius unit | BYBOX
/// width height unit [ASC | DESC] [COUNT count [ANY]] [WITHCOORD] [WITHDIST] [WITHHASH]`
fn geosearch(call: &mut Call) -> Result<Reply, Failure> {
    let args = call.args();
    Search::new(call, &args[0], Form::Search)?.execute(call, &args[1..])
}

/// `GEOSEARCHSTORE target source ... [STOREDIST]`, with the options of `GEOSEARCH`
fn geosearchstore(call: &mut Call) -> Result<Reply, Failure> {
    let args = call.args();
    let search = Search::new(call, &args[1], Form::SearchStore)?;
    Search { target: Some(&args[0]), ..search }.execute(call, &args[2..])
}

/// `GEORADIUS key longitude latitude radius unit ... [STORE key | STOREDIST key]`, with the
/// options of `GEOSEARCH`
fn around_position(call: &mut Call, form: Form) -> Result<Reply, Failure> {
    let args = call.args();
    let mut search = Search::new(call, &args[0], form)?;
    search.center = Some(parse_position(&args[1], &args[2])?);
    search.set_circle(&args[3], &args[4])?;
    search.execute(call, &args[5..])
}

/// `GEORADIUSBYMEMBER key member radius unit ...`, with the options of `GEORADIUS`
fn around_member(call: &mut Call, form: Form) -> Result<Reply, Failure> {
    let args = call.args();
    let mut search = Search::new(call, &args[0], form)?;
    if search.set.len() > 0 {
        search.set_center(call, &args[1])?;
        search.set_circle(&args[2], &args[3])?;
    }
    search.execute(call, &args[4..])
}

/// Kind of search command, which determines the valid options.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Form {
    Search,
    SearchStore,
    Radius,
    RadiusRead,
}

struct Search<'a> {
    form: Form,
    set: SortedSet,
    center: Option<Position>,
    shape: Option<Shape>,
    /// Length of the unit for distances, in meters.
    unit: f64,
    order: Option<Direction>,
    /// Maximum number of members. 0: all.
    count: u64,
    /// `ANY`: the search ends after `count` members, which may not be the nearest ones.
    takes_any: bool,
    with_distance: bool,
    with_hash: bool,
    with_coordinates: bool,
    target: Option<&'a Bytes>,
    stores_distance: bool,
}

/// A member in the area, with its distance from the center in meters.
struct Found {
    member: Bytes,
    score: f64,
    distance: f64,
}

impl<'a> Search<'a> {
    fn new(call: &mut Call, key: &[u8], form: Form) -> Result<Search<'a>, Failure> {
        call.spend_on_float_args(&call.args()[1..])?;
        Ok(Search {
            form,
            set: load(call, key)?,
            center: None,
            shape: None,
            unit: 1.0,
            order: None,
            count: 0,
            takes_any: false,
            with_distance: false,
            with_hash: false,
            with_coordinates: false,
            target: None,
            stores_distance: false,
        })
    }

    fn set_center(&mut self, call: &mut Call, member: &[u8]) -> Result<(), Failure> {
        let center = position(call, &self.set, member)?;
        // If the key is missing, only the options are checked.
        if center.is_none() && self.set.len() > 0 {
            return Err(CommandError::new("ERR could not decode requested zset member").into());
        }
        self.center = Some(center.unwrap_or(Position { longitude: 0.0, latitude: 0.0 }));
        Ok(())
    }

    fn set_circle(&mut self, radius: &[u8], unit: &[u8]) -> Result<(), CommandError> {
        let radius = parse_double(radius).ok_or(CommandError::new("ERR need numeric radius"))?;
        if radius < 0.0 {
            return Err(CommandError::new("ERR radius cannot be negative"));
        }
        self.unit = parse_unit(unit)?;
        self.shape = Some(Shape::Circle { radius: radius * self.unit });
        Ok(())
    }

    fn set_rectangle(&mut self, width: &[u8], height: &[u8], unit: &[u8]) -> Result<(), CommandError> {
        let width = parse_double(width).ok_or(CommandError::new("ERR need numeric width"))?;
        let height = parse_double(height).ok_or(CommandError::new("ERR need numeric height"))?;
        if width < 0.0 || height < 0.0 {
            return Err(CommandError::new("ERR height or width cannot be negative"));
        }
        self.unit = parse_unit(unit)?;
        self.shape = Some(Shape::Rectangle { width: width * self.unit, height: height * self.unit });
        Ok(())
    }

    fn parse(&mut self, call: &mut Call, mut options: Options<'a>) -> Result<(), Failure> {
        let is_search = matches!(self.form, Form::Search | Form::SearchStore);
        let mut from_member = false;
        let mut from_position = false;
        while let Some(option) = options.next() {
            let left = options.len();
            match &*option {
                "withdist" => self.with_distance = true,
                "withhash" => self.with_hash = true,
                "withcoord" => self.with_coordinates = true,
                "any" => self.takes_any = true,
                "asc" => self.order = Some(Direction::Forward),
                "desc" => self.order = Some(Direction::Backward),
                "count" if left > 0 => {
                    let count = u64::try_from(options.integer()?).ok().filter(|count| *count > 0);
                    self.count = count.ok_or(CommandError::new("ERR COUNT must be > 0"))?;
                }
                "store" | "storedist" if left > 0 && self.form == Form::Radius => {
                    self.target = Some(options.value()?);
                    self.stores_distance = &*option == "storedist";
                }
                "storedist" if self.form == Form::SearchStore => self.stores_distance = true,
                "frommember" if left > 0 && is_search && !from_position => {
                    self.set_center(call, options.value()?)?;
                    from_member = true;
                }
                "fromlonlat" if left > 1 && is_search && !from_member => {
                    self.center = Some(parse_position(options.value()?, options.value()?)?);
                    from_position = true;
                }
                "byradius"
                    if left > 1 && is_search && !matches!(self.shape, Some(Shape::Rectangle { .. })) =>
                {
                    self.set_circle(options.value()?, options.value()?)?;
                }
                "bybox" if left > 2 && is_search && !matches!(self.shape, Some(Shape::Circle { .. })) => {
                    self.set_rectangle(options.value()?, options.value()?, options.value()?)?;
                }
                _ => return Err(CommandError::SYNTAX.into()),
            }
        }
        self.check(call).map_err(Failure::from)
    }

    /// Refuses options that contradict each other, and reports missing ones.
    fn check(&self, call: &Call) -> Result<(), CommandError> {
        if self.target.is_some() && (self.with_distance || self.with_hash || self.with_coordinates) {
            let name = match self.form {
                Form::SearchStore => "GEOSEARCHSTORE",
                _ => "STORE option in GEORADIUS",
            };
            let text = format!("ERR {name} is not compatible with WITHDIST, WITHHASH and WITHCOORD options");
            return Err(text.into());
        }
        if matches!(self.form, Form::Search | Form::SearchStore) {
            let missing = match (self.center, self.shape) {
                (None, _) => "FROMMEMBER or FROMLONLAT",
                (_, None) => "BYRADIUS and BYBOX",
                _ => "",
            };
            if !missing.is_empty() {
                let name = call.spec().name.to_uppercase();
                return Err(format!("ERR exactly one of {missing} can be specified for {name}").into());
            }
        }
        if self.takes_any && self.count == 0 {
            return Err(CommandError::new("ERR the ANY argument requires COUNT argument"));
        }
        Ok(())
    }

    fn execute(mut self, call: &mut Call, options: &'a [Bytes]) -> Result<Reply, Failure> {
        self.parse(call, Options::new(options))?;
        let mut found = match (self.center, self.shape) {
            (Some(center), Some(shape)) if self.set.len() > 0 => match self.target {
                Some(_) => call.in_working_memory(|call| self.find(call, center, shape))?,
                None => self.find(call, center, shape)?,
            },
            _ => Vec::new(),
        };
        // Without `ANY` and `DESC`, `COUNT` selects the nearest members, so they must be sorted.
        let nearest = (self.count > 0 && !self.takes_any).then_some(Direction::Forward);
        match self.order.or(nearest) {
            Some(Direction::Forward) => found.sort_by(|one, other| one.distance.total_cmp(&other.distance)),
            Some(Direction::Backward) => found.sort_by(|one, other| other.distance.total_cmp(&one.distance)),
            None => {}
        }
        if self.count > 0 {
            found.truncate(usize::try_from(self.count).unwrap_or(usize::MAX));
        }
        match self.target {
            Some(target) => self.store(call, target, found),
            None => Ok(Reply::Array(found.into_iter().map(|found| self.describe(found)).collect())),
        }
    }

    fn find(&self, call: &mut Call, center: Position, shape: Shape) -> Result<Vec<Found>, Failure> {
        /// Computing a distance takes longer than other work on an element.
        const DISTANCES_PER_STEP: u64 = 2;
        let mut found = Vec::new();
        let mut seen = 0_u64;
        let is_full = |found: &Vec<Found>| self.takes_any && found.len() as u64 >= self.count;
        for scores in shape.scores(center) {
            let before = self.set.count_below(call, scores.start, false)?;
            if is_full(&found) || before >= self.set.len() {
                continue;
            }
            self.set.visit(call, before, Direction::Forward, &mut |call, member, score| {
                if score >= scores.end {
                    return Ok(false);
                }
                seen += 1;
                call.spend(u64::from(seen.is_multiple_of(DISTANCES_PER_STEP)))?;
                if let Some(distance) = shape.distance_within(center, Position::of_score(score)) {
                    call.reserve(member.len(), self.replies_per_member())?;
                    found.push(Found { member, score, distance });
                }
                Ok(!is_full(&found))
            })?;
        }
        Ok(found)
    }

    fn replies_per_member(&self) -> usize {
        let coordinates = if self.with_coordinates { 3 } else { 0 };
        2 + usize::from(self.with_distance) + usize::from(self.with_hash) + coordinates
    }

    fn describe(&self, found: Found) -> Reply {
        let mut replies = vec![Reply::Bytes(found.member)];
        if self.with_distance {
            replies.push(Reply::Bytes(distance_text(found.distance / self.unit)));
        }
        if self.with_hash {
            replies.push(Reply::Integer(found.score as i64));
        }
        if self.with_coordinates {
            replies.push(coordinates(Position::of_score(found.score)));
        }
        if replies.len() == 1 { replies.remove(0) } else { Reply::Array(replies) }
    }

    fn store(&self, call: &mut Call, target: &Bytes, found: Vec<Found>) -> Result<Reply, Failure> {
        let members = found.into_iter().map(|found| match self.stores_distance {
            true => (found.member, found.distance / self.unit),
            false => (found.member, found.score),
        });
        let stored = SortedSet::build(call, members.collect())?
            .ok_or_else(|| corrupt("a sorted set", "a member occurs twice"))?;
        call.store(target, stored.len(), stored.close())
    }
}

/// Returns the source and the targets of a `GEORADIUS`. `options` is the index of its first option.
fn keys_of_georadius(args: &[Bytes], options: usize) -> Vec<&Bytes> {
    let pairs = args.get(options..).unwrap_or_default().windows(2);
    let targets = pairs.filter(|pair| matches!(&*Word::new(&pair[0]), "store" | "storedist"));
    args.first().into_iter().chain(targets.map(|pair| &pair[1])).collect()
}
