//! Reads lists: an array or one string, with commas or spaces between the entries. Pure.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU16;

use gossip::id::DomainName;
use serde::de::{Deserializer, Error, SeqAccess, Visitor};

use super::GOSSIP_PORT;

/// Seeds as `address:port` or `name:port`.
pub(super) fn seeds<'de, D: Deserializer<'de>>(list: D) -> Result<Vec<String>, D::Error> {
    let malformed = |text| format!("{text:?} is not an address or a name, with an optional `:port`");
    let entries = list.deserialize_any(Entries)?.into_iter();
    entries.map(|text| seed(&text, GOSSIP_PORT).ok_or_else(|| Error::custom(malformed(text)))).collect()
}

/// Names or patterns.
pub(super) fn words<'de, D: Deserializer<'de>>(list: D) -> Result<Vec<String>, D::Error> {
    list.deserialize_any(Entries).map_err(|_| Error::custom("expected a list of names in quotes"))
}

/// One seed.
pub fn seed(text: &str, default_port: u16) -> Option<String> {
    if let Some(address) = socket_address(text, default_port) {
        return Some(address.to_string());
    }
    let (name, port) = match text.split_once(':') {
        Some((name, port)) => (name, port.parse::<NonZeroU16>().ok()?.get()),
        None => (text, default_port),
    };
    let is_name = name.to_ascii_lowercase().trim_end_matches('.').parse::<DomainName>().is_ok();
    (is_name && name.contains(char::is_alphabetic)).then(|| format!("{name}:{port}"))
}

/// Addresses of agents.
pub(super) fn agents<'de, D: Deserializer<'de>>(list: D) -> Result<Vec<SocketAddr>, D::Error> {
    let malformed = |text| format!("{text:?} is not an IP address, with an optional `:port`");
    let entries = list.deserialize_any(Entries)?.into_iter();
    entries
        .map(|text| socket_address(&text, GOSSIP_PORT).ok_or_else(|| Error::custom(malformed(text))))
        .collect()
}

/// Name servers.
pub(super) fn upstreams<'de, D: Deserializer<'de>>(list: D) -> Result<Option<Vec<SocketAddr>>, D::Error> {
    let malformed =
        |text| format!("{text:?}: expected an IP address, such as 192.0.2.53 or [2001:db8::53]:5353");
    let entries = list.deserialize_any(Entries)?.into_iter();
    let read = entries.map(|text| socket_address(&text, 53).ok_or_else(|| Error::custom(malformed(text))));
    read.collect::<Result<_, _>>().map(Some)
}

fn socket_address(text: &str, default_port: u16) -> Option<SocketAddr> {
    let bare = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
    let address = bare.parse::<IpAddr>().map(|address| SocketAddr::new(address, default_port));
    address.or_else(|_| text.parse()).ok().filter(|address| address.port() != 0)
}

struct Entries;

impl<'de> Visitor<'de> for Entries {
    type Value = Vec<String>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list of addresses")
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Vec<String>, E> {
        Ok(text.split(',').flat_map(str::split_whitespace).map(str::to_owned).collect())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Vec<String>, A::Error> {
        let mut entries = Vec::new();
        while let Some(text) = list.next_element::<String>()? {
            entries.extend(Entries.visit_str::<A::Error>(&text)?);
        }
        Ok(entries)
    }
}
