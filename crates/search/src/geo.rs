//! Points and distances on the Earth's surface.

use std::{f64::consts::PI, ops::RangeInclusive};

/// The radius that Redis assumes, in meters.
pub const EARTH_RADIUS_M: f64 = 6_372_797.560_856;
/// Radians per degree.
pub const RADIANS: f64 = PI / 180.0;
/// The easternmost longitude, in degrees.
pub const LONGITUDE_MAX: f64 = 180.0;
/// The northernmost latitude, in degrees. The map ends before the poles.
pub const LATITUDE_MAX: f64 = 85.051_128_78;

/// Resolution of an indexed point: about a centimeter.
const UNITS_PER_DEGREE: f64 = 1e7;

/// Returns the distance in meters between two `(longitude, latitude)` pairs in degrees. The `GEO`
/// commands store these distances, so the order of the operations must not change.
pub fn distance(from: (f64, f64), to: (f64, f64)) -> f64 {
    let east = libm::sin((to.0 * RADIANS - from.0 * RADIANS) / 2.0);
    let (latitude, other_latitude) = (from.1 * RADIANS, to.1 * RADIANS);
    if east == 0.0 {
        return EARTH_RADIUS_M * (other_latitude - latitude).abs();
    }
    let north = libm::sin((other_latitude - latitude) / 2.0);
    let chord = north * north + libm::cos(latitude) * libm::cos(other_latitude) * east * east;
    2.0 * EARTH_RADIUS_M * libm::asin(chord.sqrt())
}

/// A point, encoded as the order of its posting: the latitude in the high half, and the longitude
/// in the low half. A band of latitudes is therefore a single range of a posting list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Point(pub(crate) u64);

impl Point {
    /// Returns the nearest point, or `None` if the coordinates are outside of the map.
    pub(crate) fn new(longitude: f64, latitude: f64) -> Option<Point> {
        let units = |degrees: f64| libm::round((degrees + LONGITUDE_MAX) * UNITS_PER_DEGREE) as u64;
        let is_valid = longitude.abs() <= LONGITUDE_MAX && latitude.abs() <= LATITUDE_MAX;
        is_valid.then(|| Point(units(latitude) << 32 | units(longitude)))
    }

    /// Parses a longitude and a latitude that are separated by a comma or a space.
    pub(crate) fn parse(text: &[u8]) -> Option<Point> {
        let text = str::from_utf8(text.trim_ascii()).ok()?;
        let (longitude, latitude) = text.split_once(',').or_else(|| text.split_once(' '))?;
        Point::new(longitude.trim_ascii().parse().ok()?, latitude.trim_ascii().parse().ok()?)
    }

    /// Returns the distance to another point in meters.
    pub(crate) fn distance(self, other: Point) -> f64 {
        // Rounding can make the distance between antipodes NaN, which `min` replaces.
        distance(self.degrees(), other.degrees()).min(PI * EARTH_RADIUS_M)
    }

    fn degrees(self) -> (f64, f64) {
        let degrees = |units: u32| f64::from(units) / UNITS_PER_DEGREE - LONGITUDE_MAX;
        (degrees(self.0 as u32), degrees((self.0 >> 32) as u32))
    }
}

/// The area of a radius query.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Circle {
    pub(crate) center: Point,
    pub(crate) radius_m: f64,
}

impl Circle {
    pub(crate) fn contains(self, point: Point) -> bool {
        self.center.distance(point) <= self.radius_m
    }

    /// Returns the orders of the band of latitudes that contains the circle.
    pub(crate) fn orders(self) -> RangeInclusive<u64> {
        let reach = (self.radius_m / EARTH_RADIUS_M / RADIANS * UNITS_PER_DEGREE + 2.0) as u32;
        let latitude = (self.center.0 >> 32) as u32;
        u64::from(latitude.saturating_sub(reach)) << 32..=u64::from(latitude.saturating_add(reach)) << 32
    }
}
