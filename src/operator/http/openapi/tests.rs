//! Tests of the OpenAPI description against the manual and against the JSON that the server sends.

use std::collections::BTreeSet;
use std::sync::Arc;

use hasup_api::response::ApiResponse;
use hasup_api::status::Status;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

use super::*;
use crate::fixture::{ADMIN, MONITOR, STRANGER, TestRouter, described_operations};

const MANUAL_PAGE: &str = include_str!("../../../manual/api.md");

#[test]
fn manual_lists_exactly_the_described_operations_with_their_access() {
    let section = MANUAL_PAGE.split("\n## ").find(|section| section.starts_with("Routes\n")).unwrap();
    let mut listed = BTreeSet::new();
    for row in section.lines().filter(|line| line.starts_with("| `")) {
        let cells: Vec<&str> = row.split('|').map(str::trim).collect();
        for line in cells[1].split('`').skip(1).step_by(2) {
            assert!(listed.insert(format!("{line}: {}", cells[2])), "{line} is listed twice");
        }
    }
    let describe = |(line, operation): (String, Value)| {
        let tag = operation["tags"][0].as_str();
        let access = match operation["security"].as_array().unwrap().len() {
            _ if tag == Some(ADMIN_SOCKET_TAG) => "socket",
            0 => "open",
            1 => "token",
            _ => "read",
        };
        format!("{line}: {access}{}", if tag == Some(INTERNAL_TAG) { ", internal" } else { "" })
    };
    let described: BTreeSet<String> = described_operations().into_iter().map(describe).collect();
    assert_eq!(described.difference(&listed).collect::<Vec<_>>(), [""; 0], "missing in the manual");
    assert_eq!(listed.difference(&described).collect::<Vec<_>>(), [""; 0], "only in the manual");
}

#[test]
fn references_resolve_and_operations_have_a_summary_and_a_unique_id() {
    let description = serde_json::to_value(&*DESCRIPTION).unwrap();
    for rest in description.to_string().split(r##""$ref":"#"##).skip(1) {
        let pointer = rest.split('"').next().unwrap();
        assert!(description.pointer(pointer).is_some(), "{pointer}");
    }
    let mut ids = BTreeSet::new();
    for (line, operation) in described_operations() {
        assert!(operation["summary"].is_string(), "{line}");
        assert!(ids.insert(operation["operationId"].as_str().unwrap().to_owned()), "{line}");
    }
}

#[test]
fn optional_request_bodies_keep_their_schema_and_are_never_null() {
    let mut bodies = described_operations();
    bodies.retain(|_, operation| operation["requestBody"].is_object() && operation["requestBody"]["required"] != true);
    assert!(!bodies.is_empty());

    for (line, operation) in bodies {
        if let Some(content) = operation["requestBody"]["content"].get("application/json") {
            assert!(content["schema"]["$ref"].is_string(), "{line}: {content}");
        }
    }
}

/// The schemas of the served description, with the subset of JSON Schema that it uses.
struct Schemas(Value);

impl Schemas {
    async fn fetch(router: &TestRouter) -> Self {
        Self(serde_json::from_str(router.send(MONITOR, "GET /v1/openapi.json", "").await.body()).unwrap())
    }

    /// Returns the schema of the response with `status` to the operation `line`.
    fn of_response(&self, line: &str, status: u16) -> &Value {
        let (method, path) = line.split_once(' ').unwrap();
        let responses = &self.0["paths"][path][method.to_lowercase()]["responses"];
        let response = responses.get(status.to_string()).unwrap_or(&responses["default"]);
        response.pointer("/content/application~1json/schema").expect(line)
    }

    /// Follows `$ref`, and merges the objects of an `allOf` into one.
    fn resolve(&self, schema: &Value) -> Value {
        if let Some(reference) = schema["$ref"].as_str() {
            return self.resolve(self.0.pointer(&reference[1..]).unwrap());
        }
        let Some(parts) = schema["allOf"].as_array() else { return schema.clone() };
        let (mut properties, mut required) = (Map::new(), Vec::new());
        for part in parts.iter().map(|part| self.resolve(part)) {
            properties.extend(part["properties"].as_object().unwrap().clone());
            required.extend(part["required"].as_array().cloned().unwrap_or_default());
        }
        json!({"type": "object", "properties": properties, "required": required})
    }

    /// Returns whether `value` matches `schema`. Unlike in JSON Schema, a field that is not described is a mismatch.
    fn matches(&self, schema: &Value, value: &Value) -> bool {
        let schema = self.resolve(schema);
        if let Some(alternatives) = schema["oneOf"].as_array() {
            return alternatives.iter().filter(|alternative| self.matches(alternative, value)).count() == 1;
        }
        let has_type = |name: &str| {
            schema["type"] == name || schema["type"].as_array().is_some_and(|types| types.contains(&json!(name)))
        };
        match value {
            Value::Null => has_type("null"),
            Value::Bool(_) => has_type("boolean"),
            Value::Number(number) => has_type("number") || has_type("integer") && !number.is_f64(),
            Value::String(_) => {
                has_type("string") && schema["enum"].as_array().is_none_or(|allowed| allowed.contains(value))
            }
            Value::Array(items) => {
                let item_schema = |index: usize| schema["prefixItems"].get(index).unwrap_or(&schema["items"]);
                has_type("array") && items.iter().enumerate().all(|(i, item)| self.matches(item_schema(i), item))
            }
            Value::Object(fields) => {
                let field_schema =
                    |name: &str| schema["properties"].get(name).unwrap_or(&schema["additionalProperties"]);
                let mut required = schema["required"].as_array().into_iter().flatten();
                has_type("object")
                    && required.all(|name| fields.contains_key(name.as_str().unwrap()))
                    && fields.iter().all(|(name, field)| self.matches(field_schema(name), field))
            }
        }
    }

    /// Returns a value of `schema`. An even `seed` sets every field; an odd one sets only the required fields. The
    /// seed also selects enum values.
    fn example(&self, schema: &Value, seed: usize) -> Value {
        let schema = self.resolve(schema);
        if let Some(alternatives) = schema["oneOf"].as_array() {
            return self.example(alternatives.iter().rfind(|it| it["type"] != "null").unwrap(), seed);
        }
        if let Some(allowed) = schema["enum"].as_array() {
            return allowed[seed / 2 % allowed.len()].clone();
        }
        match schema["type"].as_str().or(schema["type"][0].as_str()).unwrap() {
            "boolean" => json!(seed.is_multiple_of(2)),
            "integer" | "number" => json!(1),
            "string" => json!("0/10"),
            "array" => match schema["prefixItems"].as_array() {
                Some(items) => items.iter().map(|item| self.example(item, seed)).collect(),
                None => json!([self.example(&schema["items"], seed)]),
            },
            _ => match schema["properties"].as_object() {
                Some(properties) => {
                    let required = schema["required"].as_array().cloned().unwrap_or_default();
                    let field = |(name, field): (&String, &Value)| match name.as_str() {
                        "ip" => (name.clone(), json!("192.0.2.1")),
                        _ => (name.clone(), self.example(field, seed)),
                    };
                    let is_set =
                        |(name, _): &(&String, &Value)| seed.is_multiple_of(2) || required.contains(&json!(name));
                    Value::Object(properties.iter().filter(is_set).map(field).collect())
                }
                None => json!({"name": self.example(&schema["additionalProperties"], seed)}),
            },
        }
    }

    /// Sends a request for the operation `line`, and asserts that the response has `status` and matches its schema.
    async fn assert_response(&self, router: &TestRouter, line: &str, body: &'static str, status: u16) -> Value {
        let response = router.send(ADMIN, &line.replace(['{', '}'], ""), body).await;
        let value = serde_json::from_str(response.body()).unwrap();
        assert_eq!(response.status(), status, "{line}: {value}");
        assert!(self.matches(self.of_response(line, status), &value), "{line}: {value:#}");
        value
    }
}

/// Enough seeds for [`Schemas::example`] to use every value of the largest enum.
const SEEDS: std::ops::Range<usize> = 0..36;

fn parse<T: DeserializeOwned>(value: Value) -> T {
    serde_json::from_value(value).unwrap()
}

#[tokio::test]
async fn status_key_value_and_error_responses_match_their_schemas() {
    let router = TestRouter::start().await;
    assert_eq!(router.send(STRANGER, "GET /v1/openapi.json", "").await.status(), 401);
    let schemas = Schemas::fetch(&router).await;
    schemas.assert_response(&router, "PUT /v1/kv/{key}", "value", 200).await;
    let read = schemas.assert_response(&router, "GET /v1/kv/{key}", "", 200).await;
    assert_eq!(read["entries"][0]["value"], "dmFsdWU=");
    schemas.assert_response(&router, "POST /v1/promote", "{", 400).await;
    schemas.assert_response(&router, "GET /v1/health", "", 503).await;
    schemas.assert_response(&router, "GET /v1/server/ha/priority", "", 200).await;
    let status = schemas.assert_response(&router, "GET /v1/status", "", 200).await;
    let schema = schemas.of_response("GET /v1/status", 200);
    for (field, wrong) in [("undescribed", json!(1)), ("me", json!(1)), ("state", json!("asleep"))] {
        let mut status = status.clone();
        status[field] = wrong;
        assert!(!schemas.matches(schema, &status), "{field}");
    }
    for seed in SEEDS {
        router.status.send_replace(Arc::new(parse::<Status>(schemas.example(schema, seed))));
        schemas.assert_response(&router, "GET /v1/status", "", 200).await;
    }
}

/// The client must accept a value of each schema, and the server must then send it in a form that matches the schema.
#[tokio::test]
async fn node_responses_match_their_schemas() {
    let router = TestRouter::start().await;
    let schemas = Schemas::fetch(&router).await;
    type Decode = fn(Value) -> ApiResponse;
    let operations: [(&str, &str, Decode); 23] = [
        ("POST /v1/leave", "", |value| ApiResponse::Done(parse(value))),
        ("GET /v1/terminated", "", |value| ApiResponse::Terminated(parse(value))),
        ("GET /v1/options", "", |value| ApiResponse::Options(parse(value))),
        ("GET /v1/postgres", "", |value| ApiResponse::Postgres(parse(value))),
        ("POST /v1/tokens", r#"{"ttl_seconds":1}"#, |value| ApiResponse::Token(parse(value))),
        ("GET /v1/tokens", "", |value| ApiResponse::Tokens(parse(value))),
        ("GET /v1/acl", "", |value| ApiResponse::Acl(parse(value))),
        ("GET /v1/agents", "", |value| ApiResponse::Agents(parse(value))),
        ("GET /v1/history", "", |value| ApiResponse::History(parse(value))),
        ("GET /v1/why", "", |value| ApiResponse::Why(parse(value))),
        ("GET /v1/logs", "", |value| ApiResponse::Logs(parse(value))),
        ("GET /v1/postgres/activity", "", |value| ApiResponse::Activity(parse(value))),
        ("GET /v1/postgres/upgrade", "", |value| ApiResponse::MajorUpgrade(parse(value))),
        ("GET /v1/salvage", "", |value| ApiResponse::Salvage(parse(value))),
        ("GET /v1/salvage/{id}", "", |value| ApiResponse::SalvageRows(parse(value))),
        ("GET /v1/ca/bundle", "", |value| ApiResponse::Ca(parse(value))),
        ("GET /v1/dsn", "", |value| ApiResponse::Dsn(parse(value))),
        ("GET /v1/declared", "", |value| ApiResponse::Declared(parse(value))),
        ("GET /v1/files", "", |value| ApiResponse::Files(parse(value))),
        ("POST /v1/files/wait", r#"{"path":"/a"}"#, |value| ApiResponse::Safe(parse(value))),
        ("GET /v1/recovery", "", |value| ApiResponse::Recovery(parse(value))),
        ("GET /v1/life", "", |value| ApiResponse::Life(parse(value))),
        ("POST /v1/rejoin", "", |value| ApiResponse::Rejoining(parse(value))),
    ];
    for (line, body, decode) in operations {
        for seed in SEEDS.take(8) {
            router.response.send_replace(decode(schemas.example(schemas.of_response(line, 200), seed)));
            schemas.assert_response(&router, line, body, 200).await;
        }
    }
}
