//! The `host:port` addresses used in settings, replies and redirects.

use std::{
    fmt,
    net::{IpAddr, Ipv6Addr},
};

/// The parts of `host:port`, or of `[host]:port` for IPv6. `Display` writes the same form.
///
/// ```
/// use pontoon_resp::Address;
///
/// let address = Address::parse("[::1]:7001").unwrap();
/// assert_eq!(address, Address { host: "::1", port: 7001 });
/// assert_eq!(Address { port: 8001, ..address }.to_string(), "[::1]:8001");
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Address<'a> {
    /// A host name, or an IP address without brackets.
    pub host: &'a str,
    /// The TCP port.
    pub port: u16,
}

impl<'a> Address<'a> {
    /// Parses an address without resolving its host. Returns `None` if the text is malformed.
    pub fn parse(text: &'a str) -> Option<Address<'a>> {
        let (host, port) = text.rsplit_once(':')?;
        Some(Address { host: parse_host(host)?, port: port.parse().ok()? })
    }

    /// Parses an address whose port is optional, as in a URL. Returns `None` if the text is
    /// malformed.
    pub fn parse_with_default_port(text: &'a str, port: u16) -> Option<Address<'a>> {
        Address::parse(text).or_else(|| Some(Address { host: parse_host(text)?, port }))
    }

    /// Returns the host as an IP address without its IPv6 zone, or `None` for a host name.
    pub fn ip(&self) -> Option<IpAddr> {
        without_zone(self.host).parse().ok()
    }
}

fn parse_host(text: &str) -> Option<&str> {
    // DNS names are limited to 253 characters.
    if !(1..=253).contains(&text.len()) || text.contains(char::is_whitespace) {
        return None;
    }
    match text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        Some(bare) => without_zone(bare).parse::<Ipv6Addr>().is_ok().then_some(bare),
        None => (!text.contains([':', '/', '[', ']'])).then_some(text),
    }
}

/// Removes the `%eth0` of a link-local address.
fn without_zone(host: &str) -> &str {
    host.split_once('%').map_or(host, |(ip, _)| ip)
}

impl fmt::Display for Address<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Address { host, port } = self;
        if host.contains(':') { write!(f, "[{host}]:{port}") } else { write!(f, "{host}:{port}") }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_round_trips() {
        for (text, is_ip) in
            [("db-1.example:1", false), ("10.0.0.1:0", true), ("[::]:65535", true), ("[fe80::1%2]:7", true)]
        {
            let address = Address::parse(text).unwrap();
            assert_eq!(address.to_string(), text);
            assert_eq!(address.ip().is_some(), is_ip, "{text}");
        }
    }

    #[test]
    fn malformed_addresses_are_refused() {
        let long = format!("{}:1", "a".repeat(254));
        for text in ["", "a", "a:", ":1", "a:65536", "::1:7", "[::1]", "[a]:1", "a b:1", "x://a:1", &long] {
            assert_eq!(Address::parse(text), None, "{text}");
        }
    }

    #[test]
    fn the_default_replaces_only_a_missing_port() {
        let port = |text| Address::parse_with_default_port(text, 80).map(|address| address.port);
        assert_eq!(["a", "[::1]", "a:1", "a:x", ""].map(port), [Some(80), Some(80), Some(1), None, None]);
    }
}
