//! Names that start like an id, such as `ap-south`. Release 3d01b4c would skip a whole record for such a name, so the name
//! travels in a field of its own. That release keeps the field without reading it, and knows the network or app by id.

use serde_json::{Map, Value};

use crate::id::Name;

/// The fields that hold names, each with its twin.
const FIELDS: [(&str, &str); 3] =
    [("app_name", "app_name2"), ("project", "project2"), ("aliases", "aliases2")];
/// The same for networks. The `name` of a host may have any prefix.
const NETWORK_FIELD: (&str, &str) = ("name", "name2");

fn fields(record: &Map<String, Value>) -> impl Iterator<Item = (&'static str, &'static str)> + use<> {
    FIELDS.into_iter().chain(record.contains_key("vni").then_some(NETWORK_FIELD))
}

fn is_prefixed(value: &Value) -> bool {
    value.as_str().is_some_and(Name::has_id_prefix)
}

/// Moves such names into the twin fields.
pub(super) fn hide(record: &mut Map<String, Value>) {
    for (field, twin) in fields(record) {
        let hidden = match record.get_mut(field) {
            Some(Value::Array(names)) if names.iter().all(is_prefixed) => record.remove(field),
            Some(Value::Array(names)) if names.iter().any(is_prefixed) => {
                Some(names.extract_if(.., |name| is_prefixed(name)).collect())
            }
            Some(name) if is_prefixed(name) => record.remove(field),
            _ => None,
        };
        record.extend(hidden.map(|hidden| (twin.to_owned(), hidden)));
    }
}

/// Undoes [`hide`]. The hidden names come last in a list.
pub(super) fn restore(record: &mut Map<String, Value>) {
    for (field, twin) in fields(record) {
        match (record.remove(twin), record.get_mut(field)) {
            (Some(Value::Array(hidden)), Some(Value::Array(names))) => names.extend(hidden),
            (Some(hidden), None) => _ = record.insert(field.to_owned(), hidden),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_prefixed_names_of_networks_and_members_are_hidden() {
        for (record, published) in [
            (json!({ "vni": 1, "name": "ap-south" }), json!({ "vni": 1, "name2": "ap-south" })),
            (json!({ "vni": 1, "name": "shop" }), json!({ "vni": 1, "name": "shop" })),
            (json!({ "mtu": 1, "name": "ap-host" }), json!({ "mtu": 1, "name": "ap-host" })),
            (
                json!({ "app_name": "ap-proxy", "aliases": ["db", "pn-1"] }),
                json!({ "app_name2": "ap-proxy", "aliases": ["db"], "aliases2": ["pn-1"] }),
            ),
            (
                json!({ "aliases": ["ap-1"], "project": "ap-p" }),
                json!({ "aliases2": ["ap-1"], "project2": "ap-p" }),
            ),
        ] {
            let mut fields = record.as_object().unwrap().clone();
            hide(&mut fields);
            assert_eq!(Value::from(fields.clone()), published);
            restore(&mut fields);
            assert_eq!(Value::from(fields), record);
        }
    }
}
