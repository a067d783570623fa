//! Converts nodes, services, checks and sessions between hasup's records and those of Consul's snapshots.

use std::collections::BTreeMap;
use std::time::Duration;

use hasup_store::tables::catalog::CatalogName;
use hasup_store::tables::{Session, SessionId};
use serde_json::{Map, Value, json};

use crate::catalog::normalize_definition;
use crate::go::duration;
use crate::go::json::{JsonFieldError, JsonFields};
use crate::records::{
    CheckRecord, NodeRecord, ServiceCheck, ServiceRecord, SessionRecord, decode_record, encode_record,
};
use crate::registration::{parse_locality, parse_service_record, validate_meta};
use crate::session::LOCK_DELAY_MAX;

/// The Go type of a field in a proxy's configuration or a check's definition.
#[derive(Clone, Copy)]
enum FieldType {
    Text,
    Integer,
    Duration,
    Flag,
    Texts,
    /// A map from names to lists of strings.
    Headers,
    /// A map whose values Consul does not interpret.
    FreeForm,
    Struct,
    Structs,
}

/// The fields of a proxy's configuration and of a check's definition at any depth, by type.
const TYPED_FIELDS: [(FieldType, &str); 9] = [
    (
        FieldType::Text,
        "DestinationServiceName DestinationServiceID LocalServiceAddress LocalServiceSocketPath Mode MutualTLSMode \
         DestinationType DestinationNamespace DestinationPartition DestinationPeer DestinationName Datacenter \
         LocalBindAddress LocalBindSocketPath LocalBindSocketMode Path Protocol Name ConsulVersion EnvoyVersion Type \
         JSONFormat TextFormat HTTP TLSServerName Method Body TCP UDP H2PING OSService DockerContainerID Shell GRPC \
         AliasNode AliasService DestinationPort SessionName",
    ),
    (
        FieldType::Integer,
        "LocalServicePort LocalBindPort OutboundListenerPort ListenerPort LocalPathPort OutputMaxSize",
    ),
    (FieldType::Duration, "Interval Timeout DeregisterCriticalServiceAfter TTL"),
    (
        FieldType::Flag,
        "DialedDirectly Checks ParsedFromCheck Required Enabled DisableListenerLogs TLSSkipVerify DisableRedirects \
         TCPUseTLS H2PingUseTLS GRPCUseTLS",
    ),
    (FieldType::Texts, "ScriptArgs"),
    (FieldType::Headers, "Header"),
    (FieldType::FreeForm, "Config Arguments"),
    (FieldType::Struct, "TransparentProxy MeshGateway Expose AccessLogs"),
    (FieldType::Structs, "Upstreams Paths EnvoyExtensions"),
];

/// Returns the fields of `object` that are set and have the type that Consul expects, in Consul's spelling.
///
/// hasup stores these objects as clients wrote them, and a Consul server crashes if a snapshot that it is restoring has
/// a field of the wrong type.
fn typed_fields(object: &Value) -> Map<String, Value> {
    let is_texts = |value: &Value| value.as_array().is_some_and(|items| items.iter().all(Value::is_string));
    let typed = |(name, value): (&String, &Value)| {
        let name = name.replace('_', "");
        let mut known = TYPED_FIELDS.iter().flat_map(|(kind, names)| names.split(' ').map(move |name| (kind, name)));
        let (kind, name) = known.find(|(_, known)| known.eq_ignore_ascii_case(&name))?;
        let value = match (kind, value) {
            (FieldType::Text, Value::String(_)) | (FieldType::FreeForm, Value::Object(_)) => value.clone(),
            (FieldType::Flag, Value::Bool(true)) => value.clone(),
            (FieldType::Duration, Value::String(text)) => go_nanos(duration::parse(text).ok()?).into(),
            (FieldType::Integer | FieldType::Duration, _) => value.as_i64().filter(|number| *number > 0)?.into(),
            (FieldType::Texts, _) if is_texts(value) => value.clone(),
            (FieldType::Headers, Value::Object(headers)) if headers.values().all(is_texts) => value.clone(),
            (FieldType::Struct, _) => typed_fields(value).into(),
            (FieldType::Structs, Value::Array(items)) => items.iter().map(typed_fields).collect(),
            (FieldType::Structs, Value::Object(_)) => json!([typed_fields(value)]),
            _ => return None,
        };
        (![json!(""), json!([]), json!({}), json!(0)].contains(&value)).then(|| (name.to_owned(), value))
    };
    object.as_object().into_iter().flatten().filter_map(typed).collect()
}

/// Returns a duration as Go stores it.
pub(super) fn go_nanos(span: Duration) -> i64 {
    i64::try_from(span.as_nanos()).unwrap_or(i64::MAX)
}

pub(super) fn read_node(registration: JsonFields<'_>) -> Result<NodeRecord, JsonFieldError> {
    Ok(NodeRecord {
        id: registration.string("ID")?.to_ascii_lowercase(),
        address: registration.string("Address")?,
        tagged_addresses: registration.map("TaggedAddresses")?,
        meta: registration.map("NodeMeta")?,
        locality: parse_locality(registration)?,
    })
}

/// Returns the fields of Consul's registration of a node. The record of each service and check repeats them.
pub(super) fn node_json(datacenter: &str, name: &str, node: &NodeRecord) -> Value {
    json!({
        "Datacenter": datacenter, "ID": node.id, "Node": name, "Address": node.address,
        "TaggedAddresses": node.tagged_addresses, "NodeMeta": node.meta, "Locality": node.locality,
    })
}

pub(super) fn read_service(service: &Value) -> Result<ServiceRecord, JsonFieldError> {
    let mut service = service.clone();
    let proxy = service.as_object_mut().and_then(|fields| fields.remove("Proxy"));
    let proxy = proxy.map(|proxy| typed_fields(&proxy)).filter(|proxy| !proxy.is_empty());
    // The parser refuses unknown fields of a port, which a later Consul may add.
    let ports = service.get_mut("Ports").and_then(Value::as_array_mut).into_iter().flatten();
    for port in ports.filter_map(Value::as_object_mut) {
        port.retain(|name, _| ["Name", "Port", "Default"].contains(&name.as_str()));
    }

    let mut record = parse_service_record(JsonFields::from_value(&service)?)?;
    if let Some(default) = record.ports.iter().find(|port| port.default && record.port == 0) {
        record.port = default.port;
    }
    Ok(ServiceRecord { proxy: proxy.map(Value::Object), ..record })
}

pub(super) fn service_json(id: &str, name: &str, service: &ServiceRecord) -> Value {
    // hasup's catalog accepts any metadata, but Consul validates it during a restore.
    let mut meta = service.meta.clone();
    if validate_meta(&meta).is_err() {
        meta = BTreeMap::new();
        for (key, value) in &service.meta {
            meta.insert(key.clone(), value.clone());
            if validate_meta(&meta).is_err() {
                meta.remove(key);
            }
        }
    }
    json!({
        "Kind": service.kind, "ID": id, "Service": name, "Tags": service.tags, "Address": service.address,
        "TaggedAddresses": service.tagged_addresses, "Meta": meta, "Port": service.port, "Ports": service.ports,
        "SocketPath": service.socket_path, "Weights": service.weights, "Locality": service.locality,
        "EnableTagOverride": service.enable_tag_override, "Connect": { "Native": service.is_native },
        "Proxy": service.proxy.as_ref().map(typed_fields).unwrap_or_default(),
    })
}

/// Returns the fields of Consul's record that `service` holds, including metadata that Consul would not restore.
pub(super) fn kept_service_fields(service: &ServiceRecord) -> Value {
    let mut fields = service_json("", "", service);
    fields["Meta"] = json!(service.meta);
    fields
}

pub(super) fn read_check(check: JsonFields<'_>) -> Result<CheckRecord, JsonFieldError> {
    let definition = check.object("Definition", "structs.HealthCheckDefinition")?.map(normalize_definition);
    Ok(CheckRecord {
        name: check.string("Name")?,
        notes: check.string("Notes")?,
        output: check.string("Output")?,
        kind: check.string("Type")?,
        interval: check.string("Interval")?,
        timeout: check.string("Timeout")?,
        exposed_port: check.number("ExposedPort")?,
        definition: definition.transpose()?.filter(|definition| *definition != json!({})),
        ..CheckRecord::default()
    })
}

/// Returns the fields of a check that its record holds. Consul fills in the name and tags of its service.
pub(super) fn check_json(check: &CheckRecord) -> Value {
    json!({
        "Name": check.name, "Notes": check.notes, "Output": check.output, "Type": check.kind,
        "Interval": check.interval, "Timeout": check.timeout, "ExposedPort": check.exposed_port,
        "Definition": check.definition.as_ref().map(typed_fields).unwrap_or_default(),
    })
}

pub(super) fn read_session(fields: JsonFields<'_>) -> Result<(SessionId, Session), JsonFieldError> {
    let service_check = |check: JsonFields<'_>| {
        Ok::<_, JsonFieldError>(ServiceCheck { id: check.string("ID")?, namespace: check.string("Namespace")? })
    };
    let service_checks = fields.objects("ServiceChecks", "structs.ServiceCheck")?.into_iter().map(service_check);
    let service_checks = service_checks.collect::<Result<_, _>>()?;
    let record = SessionRecord {
        name: fields.string("Name")?,
        lock_delay_ns: fields.number("LockDelay")?.max(0).unsigned_abs(),
        behavior: fields.string("Behavior")?,
        ttl: fields.string("TTL")?,
        checks: fields.strings("Checks")?.unwrap_or_default(),
        node_checks: fields.strings("NodeChecks")?,
        service_checks: fields.get("ServiceChecks").map(|_| service_checks),
    };
    let ttl = if record.ttl.is_empty() { Duration::ZERO } else { duration::parse(&record.ttl)? };
    let lock_delay = Duration::from_nanos(record.lock_delay_ns).min(LOCK_DELAY_MAX);
    let of_services = record.service_checks.iter().flatten().map(|check| &check.id);
    let checks = record.checks.iter().chain(record.node_checks.iter().flatten()).chain(of_services);
    let millis = |span: Duration| u64::try_from(span.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX);
    let session = Session {
        node: fields.string("Node")?.into(),
        checks: checks.map(|id| CatalogName::from(id.as_str())).collect(),
        deletes: record.behavior == "delete",
        lock_delay_ms: millis(lock_delay),
        ttl_ms: millis(ttl),
        body: encode_record(&record),
        create_index: fields.unsigned("CreateIndex")?,
    };
    Ok((SessionId::parse(&fields.string("ID")?).ok_or("its ID is not a UUID")?, session))
}

pub(super) fn session_json(id: SessionId, session: &Session) -> Value {
    let record: SessionRecord = decode_record(&session.body);
    json!({
        "ID": id.to_string(), "Name": record.name, "Node": &*session.node, "Behavior": record.behavior,
        "LockDelay": go_nanos(Duration::from_nanos(record.lock_delay_ns)), "TTL": record.ttl,
        "Checks": Some(record.checks).filter(|checks| !checks.is_empty()), "NodeChecks": record.node_checks,
        "ServiceChecks": record.service_checks, "CreateIndex": session.create_index,
        "ModifyIndex": session.create_index,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_that_consul_cannot_restore_are_left_out() {
        let proxy = json!({
            "DestinationServiceName": "web", "LocalServicePort": "80", "Unknown": 1, "Expose": { "checks": false },
            "Upstreams": { "destination_name": "db", "local_bind_port": 5432, "config": { "a": [1] } },
        });
        let meta = [("fine", "1"), ("not fine", "2"), ("consul-own", "3")];
        let meta = meta.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
        let written = service_json("id", "name", &ServiceRecord { proxy: Some(proxy), meta, ..Default::default() });
        let upstream = json!({ "DestinationName": "db", "LocalBindPort": 5432, "Config": { "a": [1] } });
        assert_eq!(written["Proxy"], json!({ "DestinationServiceName": "web", "Upstreams": [upstream] }));
        assert_eq!(written["Meta"], json!({ "fine": "1" }));
        let definition = json!({ "Interval": "5s", "TTL": 7, "Header": { "a": "b" }, "ScriptArgs": ["x"] });
        let written = check_json(&CheckRecord { definition: Some(definition), ..Default::default() });
        assert_eq!(written["Definition"], json!({ "Interval": 5_000_000_000_u64, "TTL": 7, "ScriptArgs": ["x"] }));
    }

    #[test]
    fn named_upstream_ports_and_session_names_cross_in_both_directions() {
        let proxy = json!({ "Upstreams": [{ "DestinationName": "db", "DestinationPort": "admin" }] });
        let service = read_service(&json!({ "Proxy": proxy })).unwrap();
        assert_eq!(service_json("id", "name", &service)["Proxy"], proxy);

        let check = json!({ "Type": "session", "Definition": { "SessionName": "leader" } });
        let record = read_check(JsonFields::from_value(&check).unwrap()).unwrap();
        assert_eq!(check_json(&record)["Definition"], check["Definition"]);
    }
}
