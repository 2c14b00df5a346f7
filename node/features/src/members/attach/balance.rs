//! The value of `warren.balance`. Pure.

use std::borrow::Cow;
use std::str::FromStr;

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;

/// Whether a container's names resolve to a stable address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Balance {
    /// If the network has stable addresses
    On,
    /// Never: its names resolve to containers
    Off,
    /// In any network, for its whole app
    Always,
}

impl FromStr for Balance {
    type Err = String;

    fn from_str(value: &str) -> Result<Balance, String> {
        match value.trim().to_ascii_lowercase().as_str() {
            "on" | "true" | "yes" | "1" => Ok(Balance::On),
            "off" | "false" | "no" | "0" => Ok(Balance::Off),
            "always" => Ok(Balance::Always),
            _ => Err(format!("{value:?} is not on, off or always")),
        }
    }
}

/// Release 0.3.0 knew only the booleans.
impl Serialize for Balance {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        match self {
            Balance::Always => to.serialize_str("always"),
            _ => to.serialize_bool(*self == Balance::On),
        }
    }
}

impl<'de> Deserialize<'de> for Balance {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Balance, D::Error> {
        match Value::deserialize(from)? {
            Value::Bool(is_on) => Ok(if is_on { Balance::On } else { Balance::Off }),
            other if other == "always" => Ok(Balance::Always),
            other => Err(D::Error::custom(format!("{other} is not true, false or \"always\""))),
        }
    }
}

impl JsonSchema for Balance {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> Cow<'static, str> {
        "Balance".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({ "anyOf": [{ "type": "boolean" }, { "type": "string", "pattern": "^always$" }] })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn on_and_off_stay_booleans_in_json() {
        for (label, json) in [("on", "true"), ("No", "false"), (" Always ", r#""always""#)] {
            let balance: Balance = label.parse().unwrap();
            assert_eq!(serde_json::to_string(&balance).unwrap(), json);
            assert_eq!(serde_json::from_str::<Balance>(json).unwrap(), balance);
        }
        assert!(serde_json::from_str::<Balance>("1").is_err() && "".parse::<Balance>().is_err());
    }
}
