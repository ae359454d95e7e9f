//! 52-bit geohashes, which serve as the scores of geo sets.
//!
//! A [`Cell`] is a rectangle in a grid of 2^steps columns and rows, and its geohash interleaves the
//! bits of its column and row. Positions within a cell therefore have adjacent scores, and a search
//! only scans the cells around its center.
//!
//! Scores and positions match Redis bit for bit, so the order of floating-point operations matters.
//! Distances can differ in their last digits, because replicas must agree and so use `libm` instead
//! of the C library for trigonometry.

use std::ops::Range;

use pontoon_search::geo::{self, EARTH_RADIUS_M, LATITUDE_MAX, LONGITUDE_MAX, RADIANS};

/// Steps of the finest grid, which has 2^26 columns and rows. Each of its cells stands for a single
/// position.
const STEPS: u32 = 26;

/// The scores that Redis decodes as a position: those that fit into 64 bits.
pub(crate) const SCORES: Range<f64> = 0.0..(1_u128 << 64) as f64;

/// Longitude and latitude in degrees.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Position {
    pub(crate) longitude: f64,
    pub(crate) latitude: f64,
}

impl Position {
    /// Returns a position, or `None` if it's outside of the map. The map ends before the poles.
    pub(crate) fn new(longitude: f64, latitude: f64) -> Option<Position> {
        let is_valid = longitude.abs() <= LONGITUDE_MAX && latitude.abs() <= LATITUDE_MAX;
        is_valid.then_some(Position { longitude, latitude })
    }

    pub(crate) fn of_score(score: f64) -> Position {
        let area = Cell::of_bits(integer(score)).area();
        let middle = |range: Range<f64>, max: f64| ((range.start + range.end) / 2.0).clamp(-max, max);
        Position {
            longitude: middle(area.longitudes, LONGITUDE_MAX),
            latitude: middle(area.latitudes, LATITUDE_MAX),
        }
    }

    pub(crate) fn score(self) -> f64 {
        Cell::at(self, STEPS, LATITUDE_MAX).bits() as f64
    }

    /// Standard geohash of 11 characters. Its grid reaches to the poles.
    pub(crate) fn geohash(self) -> String {
        const DIGITS: &[u8; 32] = b"0123456789bcdefghjkmnpqrstuvwxyz";
        let bits = Cell::at(self, STEPS, 90.0).bits();
        let digit = |at: u32| char::from(DIGITS[(bits >> (2 * STEPS - 5 * at)) as usize % 32]);
        // The bits are enough for ten characters. As in Redis, the 11th character is always 0.
        (1..=10).map(digit).chain(['0']).collect()
    }

    /// Distance on the surface in meters.
    pub(crate) fn distance(self, other: Position) -> f64 {
        geo::distance((self.longitude, self.latitude), (other.longitude, other.latitude))
    }

    /// Distance between the latitudes in meters.
    fn distance_north(self, other: Position) -> f64 {
        EARTH_RADIUS_M * (other.latitude * RADIANS - self.latitude * RADIANS).abs()
    }
}

/// Integer part of a score. Outside of [`SCORES`], it's the same as in Redis 8.8 on x86-64.
fn integer(score: f64) -> u64 {
    const OUT_OF_RANGE: f64 = SCORES.end;
    match score {
        ..0.0 => (score as i64).cast_unsigned(),
        OUT_OF_RANGE.. => 0,
        _ => score as u64,
    }
}

/// Area around a center, in meters.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Shape {
    Circle { radius: f64 },
    Rectangle { width: f64, height: f64 },
}

impl Shape {
    /// Distance from the center to a position, if the position is in the area.
    pub(crate) fn distance_within(self, center: Position, position: Position) -> Option<f64> {
        match self {
            Shape::Circle { radius } => {
                Some(center.distance(position)).filter(|distance| *distance <= radius)
            }
            Shape::Rectangle { width, height } => {
                let beside = Position { longitude: center.longitude, ..position };
                let is_inside = position.distance_north(center) <= height / 2.0
                    && position.distance(beside) <= width / 2.0;
                is_inside.then(|| center.distance(position))
            }
        }
    }

    /// Ranges of scores that contain the area, and some positions around it.
    pub(crate) fn scores(self, center: Position) -> Vec<Range<f64>> {
        let bounds = self.bounds(center);
        let mut steps = self.steps(center);
        let cell = Cell::at(center, steps, LATITUDE_MAX);
        let [north, south, east, west] =
            [(0, 1), (0, -1), (1, 0), (-1, 0)].map(|to| cell.neighbor(to).area());
        let exceeds_cells = north.latitudes.end < bounds.latitudes.end
            || south.latitudes.start > bounds.latitudes.start
            || east.longitudes.end < bounds.longitudes.end
            || west.longitudes.start > bounds.longitudes.start;
        if exceeds_cells && steps > 1 {
            steps -= 1;
        }
        let cell = Cell::at(center, steps, LATITUDE_MAX);
        let area = cell.area();
        let is_needed = |&(east, north): &(i32, i32)| {
            steps < 2
                || (north >= 0 || area.latitudes.start >= bounds.latitudes.start)
                    && (north <= 0 || area.latitudes.end <= bounds.latitudes.end)
                    && (east >= 0 || area.longitudes.start >= bounds.longitudes.start)
                    && (east <= 0 || area.longitudes.end <= bounds.longitudes.end)
        };
        // Without `ASC` or `DESC`, replies have this order.
        let neighbors = [(0, 1), (0, -1), (1, 0), (-1, 0), (1, 1), (-1, 1), (1, -1), (-1, -1)];
        let mut cells = vec![cell];
        for neighbor in neighbors.into_iter().filter(is_needed).map(|to| cell.neighbor(to)) {
            // In a coarse grid, the neighbors on opposite sides can be the same cell.
            if !cells.contains(&neighbor) {
                cells.push(neighbor);
            }
        }
        cells.into_iter().map(Cell::scores).collect()
    }

    /// Bounding box of the area.
    fn bounds(self, center: Position) -> Area {
        let (width, height) = match self {
            Shape::Circle { radius } => (radius, radius),
            Shape::Rectangle { width, height } => (width / 2.0, height / 2.0),
        };
        let Position { longitude, latitude } = center;
        let north = height / EARTH_RADIUS_M / RADIANS;
        let widest = if latitude < 0.0 { latitude - north } else { latitude + north };
        let east = width / EARTH_RADIUS_M / libm::cos(widest * RADIANS) / RADIANS;
        Area { longitudes: longitude - east..longitude + east, latitudes: latitude - north..latitude + north }
    }

    /// Number of steps of the grid whose cells are about as large as the area. A grid has 2^steps
    /// columns and rows.
    fn steps(self, center: Position) -> u32 {
        const HALF_OF_EQUATOR_M: f64 = 20_037_726.37;
        let mut radius = match self {
            Shape::Circle { radius } => radius,
            Shape::Rectangle { width, height } => {
                (width / 2.0 * (width / 2.0) + height / 2.0 * (height / 2.0)).sqrt()
            }
        };
        if radius == 0.0 {
            return STEPS;
        }
        let mut steps = 1_i32;
        while radius < HALF_OF_EQUATOR_M {
            radius *= 2.0;
            steps += 1;
        }
        // Near the poles, cells are narrow.
        let narrow = match center.latitude.abs() {
            ..=66.0 => 0,
            ..=80.0 => 1,
            _ => 2,
        };
        (steps - 2 - narrow).clamp(1, STEPS as i32).cast_unsigned()
    }
}

struct Area {
    longitudes: Range<f64>,
    latitudes: Range<f64>,
}

/// Rectangle of a grid. Positions on the eastern or northern edge of the map are in an extra column
/// or row outside of the grid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Cell {
    column: u32,
    row: u32,
    steps: u32,
}

impl Cell {
    fn at(position: Position, steps: u32, latitude_max: f64) -> Cell {
        let place = |angle: f64, max: f64| ((angle + max) / (2.0 * max) * f64::from(1_u32 << steps)) as u32;
        Cell {
            column: place(position.longitude, LONGITUDE_MAX),
            row: place(position.latitude, latitude_max),
            steps,
        }
    }

    fn of_bits(bits: u64) -> Cell {
        let every_second =
            |bits: u64| (0..32).fold(0, |found, at| found | (bits >> (2 * at) & 1) << at) as u32;
        Cell { column: every_second(bits >> 1), row: every_second(bits), steps: STEPS }
    }

    /// Alternating bits of the column and the row.
    fn bits(self) -> u64 {
        let spread = |number: u32| (0..32).fold(0, |bits, at| bits | u64::from(number >> at & 1) << (2 * at));
        spread(self.column) << 1 | spread(self.row)
    }

    /// Scores of the positions in the cell.
    fn scores(self) -> Range<f64> {
        let shift = 2 * (STEPS - self.steps);
        (self.bits() << shift) as f64..((self.bits() + 1) << shift) as f64
    }

    /// The cell that is this many columns to the east and rows to the north. The map wraps around.
    fn neighbor(self, (east, north): (i32, i32)) -> Cell {
        let moved = |place: u32, by: i32| match by {
            0 => place,
            _ => place.wrapping_add_signed(by) % (1 << self.steps),
        };
        Cell { column: moved(self.column, east), row: moved(self.row, north), ..self }
    }

    fn area(self) -> Area {
        let cells = f64::from(1_u32 << self.steps);
        let range = |place: u32, max: f64| {
            let edge = |place: u32| -max + f64::from(place) / cells * (2.0 * max);
            edge(place)..edge(place.wrapping_add(1))
        };
        Area { longitudes: range(self.column, LONGITUDE_MAX), latitudes: range(self.row, LATITUDE_MAX) }
    }
}
