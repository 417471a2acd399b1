//! Finds the site's names in what a coordinator sends, so that no screen translates them.

use grayfin_language::{Language, keep_names};
use grayfin_proto::{v1::Document, wire::documents};
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::cli::output::{Error, Exit};

/// The fields that hold a name, a list of names, or a map by name.
const NAME_FIELDS: [&str; 15] = [
    "alias",
    "applied_by",
    "by",
    "calendars",
    "cluster",
    "clusters",
    "host",
    "hosts",
    "leader",
    "left_out",
    "never_with",
    "node",
    "proven_on",
    "strategies",
    "strategy",
];

/// Parses a coordinator's document, and keeps the names in it.
pub(crate) fn read_document<T: DeserializeOwned>(
    type_name: &'static str,
    document: Option<&Document>,
) -> Result<T, Error> {
    if Language::current_language() != Language::English
        && let Some(Ok(value)) = document.map(|it| serde_json::from_slice(&it.json))
    {
        keep_names_in(&value, "");
    }
    documents::read(type_name, document).map_err(|e| Error::from_chain(Exit::Internal, &e))
}

/// Registers the names in a JSON value, so that they are not translated. `field` is the key under
/// which the value is stored.
fn keep_names_in(value: &Value, field: &str) {
    let holds_names = NAME_FIELDS.contains(&field);
    match value {
        // `"by": "coordinator"` marks an event that no person caused, and is not a name.
        Value::String(name) if holds_names && (field, name.as_str()) != ("by", "coordinator") => {
            keep_names([name.as_str()]);
        }
        Value::Array(items) => {
            for item in items {
                // A list of hosts or waves has records, whose keys are no names.
                let Some(record) = item.as_object() else {
                    keep_names_in(item, field);
                    continue;
                };
                let wave_name = record.get("name").filter(|_| field == "waves");
                keep_names(wave_name.and_then(Value::as_str));
                for (key, value) in record {
                    keep_names_in(value, key);
                }
            }
        }
        Value::Object(fields) => {
            // An object under a plural key, such as `hosts`, is a map from names to values.
            let is_keyed_by_name = holds_names && field.ends_with('s');
            keep_names(fields.keys().map(String::as_str).filter(|_| is_keyed_by_name));
            fields.iter().for_each(|(field, value)| keep_names_in(value, field));
        }
        Value::String(_) | Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}
