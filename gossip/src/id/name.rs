//! Names of networks and apps. Ids are derived from names, so no registry of names is needed.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{AppId, MalformedId, Name, NetworkId, Region};

/// The prefixes of ids.
const PREFIXES: [&str; 2] = ["pn-", "ap-"];

/// A user-supplied reference to a network or an app: its id, or the name from which the id is derived.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
#[serde(bound(serialize = "Id: Clone + fmt::Display", deserialize = "Id: FromStr<Err = MalformedId>"))]
pub enum IdOrName<Id> {
    /// An id.
    Id(Id),
    /// A name.
    Name(Name),
}

/// Whether the text is a name: a DNS label that cannot be mistaken for an address or an id (with or without prefix).
pub(super) fn is_valid(text: &str) -> bool {
    let is_alphanumeric = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit();
    let is_number = |digits: &str| digits.bytes().all(|b| b.is_ascii_digit());
    let is_hexadecimal = |digits: &str| digits.bytes().all(|b| b.is_ascii_hexdigit());
    text.len() <= 63
        && text.bytes().all(|b| is_alphanumeric(b) || b"-_".contains(&b))
        && text.bytes().next().is_some_and(is_alphanumeric)
        && text.bytes().next_back().is_some_and(is_alphanumeric)
        && !is_number(text)
        && !text.strip_prefix("0x").is_some_and(is_hexadecimal)
        && !is_meant_as_id(text)
        && Uuid::try_parse(text).is_err()
}

/// Whether a UUID follows the prefix of an id, or the start of one. A mistyped id must not become a new name.
fn is_meant_as_id(text: &str) -> bool {
    PREFIXES.iter().filter_map(|prefix| text.strip_prefix(prefix)).any(|rest| {
        let first = rest.split_once('-').map(|(first, _)| first).unwrap_or_default();
        Uuid::try_parse(rest).is_ok() || (first.len() == 8 && first.bytes().all(|b| b.is_ascii_hexdigit()))
    })
}

impl Name {
    /// Whether a name starts like an id, as `ap-south` does. Release 3d01b4c refuses such names.
    pub fn has_id_prefix(text: &str) -> bool {
        PREFIXES.iter().any(|prefix| text.starts_with(prefix))
    }
}

impl NetworkId {
    /// The network with this name: a version 5 UUID in the region's namespace. That namespace is itself the version 5
    /// UUID of the region's name in the nil namespace.
    pub fn of_name(region: &Region, name: &Name) -> NetworkId {
        let region = Uuid::new_v5(&Uuid::nil(), region.as_str().as_bytes());
        NetworkId(Uuid::new_v5(&region, name.as_str().as_bytes()))
    }
}

impl AppId {
    /// The app with this name: a version 5 UUID in the namespace of its network.
    pub fn of_name(network: NetworkId, name: &Name) -> AppId {
        AppId(Uuid::new_v5(&network.0, name.as_str().as_bytes()))
    }
}

impl IdOrName<NetworkId> {
    /// The network's id.
    pub fn id(&self, region: &Region) -> NetworkId {
        match self {
            IdOrName::Id(id) => *id,
            IdOrName::Name(name) => NetworkId::of_name(region, name),
        }
    }
}

impl IdOrName<AppId> {
    /// The app's id.
    pub fn id(&self, network: NetworkId) -> AppId {
        match self {
            IdOrName::Id(id) => *id,
            IdOrName::Name(name) => AppId::of_name(network, name),
        }
    }
}

impl<Id> IdOrName<Id> {
    /// The name if there is one, and otherwise the id.
    pub fn new(id: Id, name: Option<Name>) -> IdOrName<Id> {
        name.map_or(IdOrName::Id(id), IdOrName::Name)
    }

    /// The name, or `None` for an id.
    pub fn name(&self) -> Option<&Name> {
        match self {
            IdOrName::Id(_) => None,
            IdOrName::Name(name) => Some(name),
        }
    }
}

impl From<NetworkId> for IdOrName<NetworkId> {
    fn from(id: NetworkId) -> Self {
        IdOrName::Id(id)
    }
}

impl From<AppId> for IdOrName<AppId> {
    fn from(id: AppId) -> Self {
        IdOrName::Id(id)
    }
}

impl<Id: FromStr<Err = MalformedId>> FromStr for IdOrName<Id> {
    type Err = MalformedId;
    fn from_str(text: &str) -> Result<Self, MalformedId> {
        if is_meant_as_id(text) {
            return text.parse().map(IdOrName::Id);
        }
        text.parse().map(IdOrName::Name)
    }
}

impl<Id: FromStr<Err = MalformedId>> TryFrom<String> for IdOrName<Id> {
    type Error = MalformedId;
    fn try_from(text: String) -> Result<Self, MalformedId> {
        text.parse()
    }
}

impl<Id: fmt::Display> From<IdOrName<Id>> for String {
    fn from(written: IdOrName<Id>) -> String {
        written.to_string()
    }
}

impl<Id: fmt::Display> fmt::Display for IdOrName<Id> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            IdOrName::Id(id) => id.fmt(f),
            IdOrName::Name(name) => name.fmt(f),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PN: &str = "pn-ad0fd6a1-d05e-40ea-bf63-c4f8a75a9d8c";
    const AP: &str = "ap-a71da13f-7c70-4c00-a644-eee8558d8053";

    #[test]
    fn a_name_stands_for_the_same_id_on_every_host() {
        let region = "blue-otter".parse().unwrap();
        let network = |text: &str| text.parse::<IdOrName<NetworkId>>().unwrap().id(&region);
        let shop = network("shop");
        // uuid5(uuid5(UUID(int=0), "blue-otter"), "shop") in Python.
        assert_eq!(shop.to_string(), "pn-69b0eceb-6d14-5eb0-bccd-369ce9345cef");
        assert_eq!(network(&shop.to_string()), shop);
        assert_eq!(network(PN).to_string(), PN);
        assert_ne!("shop".parse::<IdOrName<NetworkId>>().unwrap().id(&"other".parse().unwrap()), shop);
        let app = |text: &str, network| text.parse::<IdOrName<AppId>>().unwrap().id(network);
        assert_eq!(app("api", shop).to_string(), "ap-1bab73f6-58f8-575b-94d9-96bb91b34c1e");
        assert_ne!(app("api", shop), app("api", network("test")));
        assert_eq!(app(AP, shop).to_string(), AP);
    }

    #[test]
    fn ids_are_read_first_and_names_are_dns_labels() {
        for text in [
            "shop",
            "a",
            "7zip",
            "quirky_einstein",
            "shop-1",
            "0xyz",
            "1-2",
            "ap-south",
            "pn-1",
            &"a".repeat(63),
        ] {
            let written: IdOrName<NetworkId> = text.parse().unwrap();
            assert_eq!(written.name().map(Name::as_str), Some(text));
            assert_eq!(written.to_string(), text);
        }
        for (text, says) in [
            ("pn-ad0fd6a1-d0", "network id \"pn-ad0fd6a1-d0\" is malformed: expected pn-<uuid>"),
            (AP, "expected pn-<uuid>"),
            ("Shop", "name \"Shop\" is malformed: expected 1 to 63 characters from a-z"),
            ("a.b", "name"),
            ("-a", "name"),
            ("a_", "name"),
            ("", "name"),
            // Clients read these as addresses.
            ("2", "numbers"),
            ("0x7f", "numbers"),
            ("ad0fd6a1-d05e-40ea-bf63-c4f8a75a9d8c", "ids are not names"),
            (&"a".repeat(64), "name"),
        ] {
            let error = text.parse::<IdOrName<NetworkId>>().unwrap_err().to_string();
            assert!(error.contains(says), "{text}: {error}");
        }
    }
}
