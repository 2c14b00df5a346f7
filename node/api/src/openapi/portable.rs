//! Rewrites schemas into equivalent forms that client generators understand. Pure.

use serde_json::{Map, Value, json};

/// Rewrites all schemas in a document.
pub(super) fn rewrite(value: &mut Value) {
    match value {
        Value::Array(values) => values.iter_mut().for_each(rewrite),
        Value::Object(schema) => {
            schema.values_mut().for_each(rewrite);
            remove_stray_nulls(schema);
            join_constants(schema);
            join_objects(schema);
        }
        _ => {}
    }
}

fn remove_stray_nulls(schema: &mut Map<String, Value>) {
    if schema.get("default") == Some(&Value::Null) {
        schema.remove("default");
    }
    if schema.get("type").is_some_and(|kind| kind == "string")
        && let Some(Value::Array(values)) = schema.get_mut("enum")
    {
        values.retain(Value::is_string);
    }
}

/// Turns a `oneOf` of strings into an `enum`. The values' descriptions become a list in its description.
fn join_constants(schema: &mut Map<String, Value>) {
    let Some(Value::Array(variants)) = schema.get("oneOf") else { return };

    let mut values = Vec::new();
    let mut description =
        format!("{}\n", schema.get("description").and_then(Value::as_str).unwrap_or_default());
    for variant in variants {
        let Some(value) = variant["const"].as_str() else { return };
        values.push(value);
        description += &format!("\n- `{value}`: {}", variant["description"].as_str().unwrap_or_default());
    }

    schema.insert("enum".to_owned(), json!(values));
    schema.insert("type".to_owned(), json!("string"));
    schema.insert("description".to_owned(), json!(description));
    schema.remove("oneOf");
}

/// Turns a `oneOf` of objects with one field each into an object that has exactly one of those fields.
fn join_objects(schema: &mut Map<String, Value>) {
    let Some(Value::Array(variants)) = schema.get("oneOf") else { return };

    let mut properties = Map::new();
    for variant in variants {
        let Some(fields) = variant["properties"].as_object().filter(|fields| fields.len() == 1) else {
            return;
        };
        for (name, mut field) in fields.clone() {
            field["description"] = variant["description"].clone();
            properties.insert(name, field);
        }
    }

    let description = schema.get("description").and_then(Value::as_str).unwrap_or_default();
    schema
        .insert("description".to_owned(), json!(format!("{description} It has exactly one of its fields.")));
    schema.insert("type".to_owned(), json!("object"));
    schema.insert("properties".to_owned(), properties.into());
    schema.insert("additionalProperties".to_owned(), json!(false));
    schema.insert("minProperties".to_owned(), json!(1));
    schema.insert("maxProperties".to_owned(), json!(1));
    schema.remove("oneOf");
}
