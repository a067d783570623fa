//! Reads a snapshot file into the records to restore, and counts what hasup cannot hold.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;

use hasup_base::codec::decode;
use hasup_store::tables::catalog::{CatalogName, CatalogRecord, Health, StoredCheck, StoredService};
use hasup_store::tables::command::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use hasup_store::tables::kv::RESERVED_PREFIX;
use hasup_store::tables::restore::SNAPSHOT_INDEX_MAX;
use hasup_store::tables::{Bytes, KvTableEntry, RestoredRecord, Session, SessionId, TransactionStep};
use serde_json::Value;

use super::access::{ACCESS_KINDS, AccessKind, BOOTSTRAP_INDEX, is_legacy_token};
use super::archive::{SnapshotItem, record_type, scan_snapshot};
use super::catalog::{
    check_json, kept_service_fields, node_json, read_check, read_node, read_service, read_session, session_json,
};
use super::dropped_fields::FieldRules;
use super::export::{LOCK_DELAYS_FIELD, OWN_BODY_FIELD};
use super::msgpack::{GoStruct, leading_string};
use super::report::{SnapshotError, SnapshotReport};
use crate::acl::records::{
    AUTH_METHOD, AclBindingRule, BINDING_RULE, BOOTSTRAP_SETTING, DEFAULT_TOKEN_NAME_FORMAT, POLICY, ROLE, SETTING,
    TOKEN,
};
use crate::acl::{is_known_template, parse_rules};
use crate::go::json::{JsonFieldError, JsonFields};
use crate::limits::{TableSizeLimits, restored_bytes};
use crate::query::record::PREPARED_QUERY;
use crate::records::{CheckRecord, ServiceRecord, decode_record, encode_record};
use crate::response_types::parse_status;
use crate::session::LOCK_DELAY_MAX;
use crate::view::CONSUL_SERVICE;

/// The maximum size of a record, which must fit into one Raft log entry of just under 1 MiB.
const RECORD_BYTES_MAX: usize = 940 << 10;
/// The factors by which a key and a catalog record in the file may be larger than in the tables. Consul repeats the
/// node, and every empty field, in the record of each service and check.
const KEY_EXPANSION: u64 = 2;
const CATALOG_EXPANSION: u64 = 16;
/// The record types whose loss no client notices, because they are derived or belong to records that are counted:
/// tombstones, coordinates, the legacy bootstrap marker, the CA's state and configuration, chunks of unfinished writes,
/// federation states, system metadata, virtual IPs, service kinds, the trust bundles and secrets of peerings, usage
/// reports and feature gates.
const HOUSEKEEPING_TYPES: [u8; 16] = [5, 6, 11, 14, 15, 29, 30, 31, 32, 33, 34, 38, 40, 43, 44, 45];
/// The bit with which Consul marks a record type that its older releases may skip. The record may still hold data.
const IGNORABLE_TYPE_FLAG: u8 = 128;
/// The groups of Consul's v2 resources that it creates by itself.
const HOUSEKEEPING_RESOURCE_GROUPS: [&[u8]; 2] = [b"internal", b"tenancy"];

/// A validated snapshot, ready to be restored.
#[derive(Default)]
pub(super) struct SnapshotContents {
    pub(super) report: SnapshotReport,
    /// The records, each after those that it refers to.
    pub(super) records: Vec<RestoredRecord>,
    /// The kinds of the ACL table that the snapshot replaces. It leaves the others alone.
    pub(super) replaced_kinds: BTreeSet<&'static str>,
}

/// Reads and validates a whole snapshot file. Unless `keeps_acls` is set, the records of the ACL system are dropped.
pub(super) fn read_snapshot(
    file: impl Read,
    room: TableSizeLimits,
    keeps_acls: bool,
) -> Result<SnapshotContents, SnapshotError> {
    let bytes_max = KEY_EXPANSION * room.keys_bytes as u64 + CATALOG_EXPANSION * room.catalog_bytes as u64;
    let mut reader = SnapshotReader { keeps_acls, ..SnapshotReader::default() };
    let file = scan_snapshot(file, bytes_max, |item| {
        reader.read_item(item).map_err(SnapshotError::Damaged)?;
        let report = &reader.contents.report;
        let fits = report.keys_bytes <= room.keys_bytes && report.catalog_bytes <= room.catalog_bytes;
        if fits { Ok(()) } else { Err(SnapshotError::TooLarge) }
    })?;
    if let Some(meta) = &file.meta {
        reader.note_index(meta.index);
        reader.contents.replaced_kinds.extend(ACCESS_KINDS.iter().filter(|kind| !kind.is_acl).map(|kind| kind.name));
    }
    reader.finish(file.sha256)
}

/// The IDs of the services or checks that were read so far, by node.
type IdsByNode = BTreeMap<CatalogName, BTreeSet<CatalogName>>;

/// Returns the name in `known` that `name` refers to. Consul ignores the case in references.
fn resolve(known: Option<&BTreeSet<CatalogName>>, name: &str) -> Option<CatalogName> {
    let known = known?;
    known.get(name).or_else(|| known.iter().find(|other| other.eq_ignore_ascii_case(name))).cloned()
}

#[derive(Default)]
struct SnapshotReader {
    keeps_acls: bool,
    contents: SnapshotContents,
    nodes: BTreeSet<CatalogName>,
    services: IdsByNode,
    checks: IdsByNode,
    /// The checks of hasup itself, which are left out because only this cluster's own nodes may publish them.
    managed_checks: IdsByNode,
    sessions: BTreeSet<SessionId>,
    /// The sessions that were left out and whose keys are deleted when they end.
    ended_deleting_sessions: BTreeSet<SessionId>,
    has_ca: bool,
    bootstrap_index: Option<u64>,
}

impl SnapshotReader {
    fn note_index(&mut self, index: u64) {
        self.contents.report.last_index = self.contents.report.last_index.max(index);
    }

    fn lose(&mut self, what: &str) {
        self.contents.report.losses.add(what);
    }

    fn count_dropped_fields(&mut self, rules: &FieldRules, raw: &GoStruct<'_>, kept: impl FnOnce() -> Value) {
        rules.count(raw, kept, &mut self.contents.report);
    }

    /// Drops the binding rules whose auth method is missing, as a later method of that name would inherit them. Consul
    /// 1.7 saves only one of its methods.
    fn drop_rules_without_method(&mut self) {
        let SnapshotContents { records, report, .. } = &mut self.contents;
        let methods = records.iter().filter_map(|record| match record {
            RestoredRecord::Access { kind, id, .. } if **kind == *AUTH_METHOD => Some(id.to_ascii_lowercase()),
            _ => None,
        });
        let methods: BTreeSet<String> = methods.collect();
        records.retain(|record| {
            let RestoredRecord::Access { kind, record, .. } = record else { return true };
            let method = (**kind == *BINDING_RULE).then(|| decode_record::<AclBindingRule>(&record.body).auth_method);
            let Some(missing) = method.filter(|name| !methods.contains(&name.to_ascii_lowercase())) else {
                return true;
            };
            report.losses.add_named("binding rules of the missing auth method", missing.as_bytes());
            report.counts.binding_rules -= 1;
            false
        });
    }

    fn finish(mut self, sha256: String) -> Result<SnapshotContents, SnapshotError> {
        if self.has_ca && self.contents.report.counts.mesh_services > 0 {
            self.lose("certificate authorities of a service mesh in use");
        }
        self.drop_rules_without_method();
        // Without this record, anybody could obtain a management token from an agent.
        if let Some(index) = self.bootstrap_index.filter(|_| self.keeps_acls) {
            let record = CatalogRecord { body: encode_record(&""), create_index: index, modify_index: index };
            self.push(RestoredRecord::Access { kind: SETTING.into(), id: BOOTSTRAP_SETTING.into(), record });
        }
        let report = &mut self.contents.report;
        if report.last_index > SNAPSHOT_INDEX_MAX {
            return Err(SnapshotError::Damaged(format!("its index {} is implausibly high", report.last_index)));
        }
        report.sha256 = sha256;
        Ok(self.contents)
    }

    fn read_item(&mut self, item: SnapshotItem<'_>) -> Result<(), String> {
        match item {
            SnapshotItem::Header(bytes) => self.read_header(bytes).ok_or_else(|| "its header is damaged".to_owned()),
            SnapshotItem::Record(kind, bytes) => {
                self.read_record(kind, bytes).map_err(|why| format!("a record of type {kind} is damaged: {why}"))
            }
            SnapshotItem::LegacyPart(bytes) => {
                let steps: Vec<TransactionStep> = decode(bytes).map_err(|_| "a record is damaged")?;
                let all_read = steps.into_iter().try_for_each(|step| self.read_legacy_step(step));
                all_read.ok_or_else(|| "it has a step that no snapshot contains".to_owned())
            }
        }
    }

    fn read_header(&mut self, bytes: &[u8]) -> Option<()> {
        let header = GoStruct::decode(bytes)?;
        self.note_index(header.number("LastIndex"));
        let delays: Option<Vec<(Vec<u8>, u64)>> =
            serde_json::from_value(header.to_json()[LOCK_DELAYS_FIELD].take()).ok()?;
        for (key, for_ms) in delays.into_iter().flatten() {
            let for_ms = for_ms.min(LOCK_DELAY_MAX.as_secs() * 1000);
            self.push(RestoredRecord::LockDelay { key: key.into(), for_ms });
        }
        Some(())
    }

    fn read_record(&mut self, kind: u8, bytes: &[u8]) -> Result<(), JsonFieldError> {
        let fields = || GoStruct::decode(bytes).ok_or("it is not a map");
        let losses = &mut self.contents.report.losses;
        match kind {
            record_type::INDEX => {
                let entry = fields()?;
                self.note_index(entry.number("Value"));
                if entry.bytes("Key") == BOOTSTRAP_INDEX.as_bytes() {
                    self.bootstrap_index = Some(entry.number("Value"));
                }
            }
            record_type::LEGACY_ACL => losses.add("legacy ACL tokens"),
            record_type::INTENTION => losses.add("intentions"),
            record_type::PEERING => losses.add("peerings"),
            record_type::CA_ROOT => self.has_ca = true,
            // These two encode themselves as a byte string.
            record_type::CONFIG_ENTRY => {
                let name = leading_string(bytes).and_then(leading_string).ok_or("it has no kind")?;
                losses.add_named("config entries of kind", name);
            }
            record_type::RESOURCE => match leading_string(bytes).and_then(resource_type) {
                Some((group, _)) if HOUSEKEEPING_RESOURCE_GROUPS.contains(&group) => {}
                Some((group, name)) => losses.add_named("v2 resources of type", &[group, name].join(&b'.')),
                None => losses.add("v2 resources"),
            },
            _ if HOUSEKEEPING_TYPES.contains(&(kind & !IGNORABLE_TYPE_FLAG)) => {}
            record_type::REGISTER => self.read_registration(&fields()?)?,
            record_type::SESSION => {
                let raw = fields()?;
                if let Some(json) = self.json_if_in_default_namespace(&raw) {
                    let (id, session) = read_session(JsonFields::from_value(&json)?)?;
                    self.count_dropped_fields(&FieldRules::SESSIONS, &raw, || session_json(id, &session));
                    self.add_session(id, session);
                }
            }
            record_type::KEY => self.read_key(&fields()?)?,
            _ => match ACCESS_KINDS.iter().find(|known| known.record_type == kind) {
                Some(kind) => self.read_access_record(kind, &fields()?)?,
                None => losses.add(&format!("records of type {kind}, from Consul Enterprise or a later release")),
            },
        }
        Ok(())
    }

    /// Returns whether a record with these values of its fields is in the only namespace and partition that hasup has.
    /// If not, counts it as lost.
    fn is_in_default_namespace(&mut self, namespace: &[u8], partition: &[u8]) -> bool {
        let is_default = [namespace, partition].iter().all(|name| matches!(*name, b"" | b"default"));
        if !is_default {
            self.lose("records in Enterprise namespaces or partitions");
        }
        is_default
    }

    fn json_if_in_default_namespace(&mut self, raw: &GoStruct<'_>) -> Option<Value> {
        self.is_in_default_namespace(raw.bytes("Namespace"), raw.bytes("Partition")).then(|| raw.to_json())
    }

    /// Reads a node, or one of its services or checks.
    fn read_registration(&mut self, raw: &GoStruct<'_>) -> Result<(), JsonFieldError> {
        if !raw.bytes("PeerName").is_empty() {
            self.lose("catalog entries imported from peers");
            return Ok(());
        }
        let json = raw.to_json();
        let subject = json.get("Service").or(json.get("Check")).unwrap_or(&json);
        let fields = JsonFields::from_value(subject)?;
        if !self.is_in_default_namespace(fields.string("Namespace")?.as_bytes(), raw.bytes("Partition")) {
            return Ok(());
        }
        let registration = JsonFields::from_value(&json)?;
        let node = CatalogName::from(registration.string("Node")?);
        if let Some(service) = json.get("Service") {
            if service.get("AI").is_some() {
                self.lose("`ai` blocks of services");
            }
            if service["Proxy"]["LocalServicePorts"].as_array().is_some_and(|ports| !ports.is_empty()) {
                self.lose("`local_service_ports` of proxies");
            }

            let details = read_service(service)?;
            self.count_dropped_fields(&FieldRules::SERVICES, raw, || kept_service_fields(&details));
            let record = catalog_record(raw, fields, encode_record(&details))?;
            let service = StoredService { name: fields.string("Service")?.into(), record };
            self.add_service(node, fields.string("ID")?.into(), service);
        } else if json.get("Check").is_some() {
            let details = read_check(fields)?;
            self.count_dropped_fields(&FieldRules::CHECKS, raw, || check_json(&details));
            let check = StoredCheck {
                service: Some(fields.string("ServiceID")?).filter(|id| !id.is_empty()).map(CatalogName::from),
                health: parse_status(&fields.string("Status")?).unwrap_or(Health::Critical),
                record: catalog_record(raw, fields, encode_record(&details))?,
            };
            self.add_check(node, fields.string("CheckID")?.into(), check);
        } else {
            if self.contents.report.datacenter.is_empty() {
                self.contents.report.datacenter = registration.string("Datacenter")?;
            }
            let details = read_node(fields)?;
            self.count_dropped_fields(&FieldRules::NODES, raw, || node_json("", "", &details));
            self.add_node(node, catalog_record(raw, fields, encode_record(&details))?);
        }
        Ok(())
    }

    fn read_key(&mut self, raw: &GoStruct<'_>) -> Result<(), JsonFieldError> {
        if !self.is_in_default_namespace(raw.bytes("Namespace"), raw.bytes("Partition")) {
            return Ok(());
        }
        let holder = match raw.bytes("Session") {
            [] => None,
            id => Some(str::from_utf8(id).ok().and_then(SessionId::parse).ok_or("its session is not a UUID")?),
        };
        let entry = KvTableEntry {
            value: raw.bytes("Value").into(),
            flags: raw.number("Flags"),
            create_index: raw.number("CreateIndex"),
            modify_index: raw.number("ModifyIndex"),
            lock_index: raw.number("LockIndex"),
        };
        self.count_dropped_fields(&FieldRules::KEYS, raw, || Value::Null);
        self.add_key(raw.bytes("Key").into(), entry, holder);
        Ok(())
    }

    fn read_access_record(&mut self, kind: &AccessKind, raw: &GoStruct<'_>) -> Result<(), JsonFieldError> {
        let Some(json) = self.json_if_in_default_namespace(raw) else { return Ok(()) };
        let is_own = !raw.bytes(OWN_BODY_FIELD).is_empty();
        match kind.name {
            _ if kind.is_acl && !self.keeps_acls => {
                self.lose("ACL records, because ACLs are disabled here");
                return Ok(());
            }
            TOKEN if is_legacy_token(raw) => {
                self.lose("legacy ACL tokens");
                return Ok(());
            }
            // The next two are kept for the way back, but do not work. The operator has consented if hasup wrote them.
            POLICY if !is_own && parse_rules(json["Rules"].as_str().unwrap_or_default()).is_err() => {
                self.contents.report.losses.add_named("rules that hasup cannot parse, in policy", raw.bytes("Name"));
            }
            AUTH_METHOD if !is_own && raw.bytes("Type") != b"jwt" => {
                self.contents.report.losses.add_named("logins through auth methods of type", raw.bytes("Type"));
            }
            _ => {}
        }
        if !is_own {
            self.count_lost_access_fields(kind, raw, &json);
        }

        let (id, body) = (kind.read)(raw, &json)?;
        self.count_dropped_fields(&kind.field_rules, raw, || kind.kept_fields(&id, &body));
        self.add_access_record(kind, id.into(), catalog_record(raw, JsonFields::from_value(&json)?, body)?);
        Ok(())
    }

    /// Counts the parts of one of Consul's ACL records that have no effect in hasup. The record itself is restored.
    fn count_lost_access_fields(&mut self, kind: &AccessKind, raw: &GoStruct<'_>, json: &Value) {
        let losses = &mut self.contents.report.losses;

        let linked = json["TemplatedPolicies"].as_array().into_iter().flatten().map(|policy| &policy["TemplateName"]);
        let bound = (json["BindType"] == "templated-policy").then_some(&json["BindName"]);
        for name in linked.chain(bound).filter_map(Value::as_str).filter(|name| !is_known_template(name)) {
            losses.add_named("grants by the unknown templated policy", name.as_bytes());
        }

        // The name of a token from a login is generated, so only a format that an operator has chosen is a loss.
        if kind.name == TOKEN && !raw.bytes("Name").is_empty() && raw.bytes("AuthMethod").is_empty() {
            losses.add("names of tokens");
        }
        if !matches!(json["TokenNameFormat"].as_str(), None | Some("" | DEFAULT_TOKEN_NAME_FORMAT)) {
            losses.add_named("formats of token names, in auth method", raw.bytes("Name"));
        }
    }

    /// Reads a step of a file that a release before 0.13.0 wrote, which has no indexes.
    fn read_legacy_step(&mut self, step: TransactionStep) -> Option<()> {
        let record = |body| CatalogRecord { body, create_index: 0, modify_index: 0 };
        let acl_kind = |name: &str| ACCESS_KINDS.iter().find(|kind| kind.is_acl && kind.name == name);
        match step {
            TransactionStep::Clear => {}
            TransactionStep::PutNode { name, body } => self.add_node(name, record(body)),
            TransactionStep::PutService { node, id, name, body } => {
                self.add_service(node, id, StoredService { name, record: record(body) });
            }
            TransactionStep::PutCheck { node, id, service, health, body } => {
                self.add_check(node, id, StoredCheck { service, health, record: record(body) });
            }
            TransactionStep::PutSession { id, session } => self.add_session(id, Session { create_index: 0, ..session }),
            TransactionStep::Restore { key, value, flags, lock_index, holder } => {
                self.add_key(key, KvTableEntry { value, flags, lock_index, create_index: 0, modify_index: 0 }, holder);
            }
            TransactionStep::RemoveAccess { kind, .. } => return acl_kind(&kind).map(|_| ()),
            TransactionStep::PutAccess { kind, id, body } => {
                let kind = acl_kind(&kind)?;
                if self.keeps_acls {
                    self.add_access_record(kind, id, record(body));
                }
            }
            _ => return None,
        }
        Some(())
    }

    fn add_node(&mut self, name: CatalogName, record: CatalogRecord) {
        if self.push(RestoredRecord::Node { name: name.clone(), record }) {
            self.contents.report.counts.nodes += 1;
            self.nodes.insert(name);
        }
    }

    fn add_service(&mut self, node: CatalogName, id: CatalogName, service: StoredService) {
        let record: ServiceRecord = decode_record(&service.record.body);
        if !record.managed.is_empty() {
            return;
        }
        if !self.nodes.contains(&node) {
            return self.lose(ORPHANS);
        }
        if self.push(RestoredRecord::Service { node: node.clone(), id: id.clone(), service }) {
            let report = &mut self.contents.report;
            report.counts.services += 1;
            report.counts.mesh_services += u64::from(record.is_native || !record.kind.is_empty());
            if *id == *CONSUL_SERVICE {
                report.servers.push(node.to_string());
            }
            self.services.entry(node).or_default().insert(id);
        }
    }

    fn add_check(&mut self, node: CatalogName, id: CatalogName, check: StoredCheck) {
        if decode_record::<CheckRecord>(&check.record.body).is_managed {
            // The size limit bounds this list too.
            self.contents.report.catalog_bytes += node.len() + id.len() + check.record.body.len();
            self.managed_checks.entry(node).or_default().insert(id);
            return;
        }
        let service = check.service.as_ref().map(|service| resolve(self.services.get(&node), service));
        if !self.nodes.contains(&node) || service == Some(None) {
            return self.lose(ORPHANS);
        }
        let check = StoredCheck { service: service.flatten(), ..check };
        if self.push(RestoredRecord::Check { node: node.clone(), id: id.clone(), check }) {
            self.contents.report.counts.checks += 1;
            self.checks.entry(node).or_default().insert(id);
        }
    }

    fn add_session(&mut self, id: SessionId, session: Session) {
        let deletes = session.deletes;
        let resolved = resolve(Some(&self.nodes), &session.node).and_then(|node| {
            let checks = session.checks.iter().map(|check| resolve(self.checks.get(&node), check));
            Some(Session { checks: checks.collect::<Option<_>>()?, node, ..session.clone() })
        });
        let is_managed = |check: &CatalogName| resolve(self.managed_checks.get(&session.node), check).is_some();
        if resolved.is_none() && !session.checks.iter().any(is_managed) {
            self.lose("sessions whose node or check is missing, with their locks");
        }
        if resolved.is_some_and(|session| self.push(RestoredRecord::Session { id, session })) {
            self.contents.report.counts.sessions += 1;
            self.sessions.insert(id);
        } else if deletes {
            self.ended_deleting_sessions.insert(id);
        }
    }

    fn add_key(&mut self, key: Bytes, entry: KvTableEntry, holder: Option<SessionId>) {
        if key.starts_with(RESERVED_PREFIX) {
            return self.lose("keys under hasup/");
        }
        if !(1..=KEY_BYTES_MAX).contains(&key.len()) {
            return self.lose(&format!("keys that are empty or longer than {} KiB", KEY_BYTES_MAX >> 10));
        }
        if entry.value.len() > VALUE_BYTES_MAX {
            return self.lose(&format!("keys with values over {} KiB", VALUE_BYTES_MAX >> 10));
        }
        if holder.is_some_and(|holder| self.ended_deleting_sessions.contains(&holder)) {
            return;
        }
        let holder = holder.filter(|holder| self.sessions.contains(holder));
        self.push(RestoredRecord::Key { key, entry, holder });
        self.contents.report.counts.keys += 1;
        self.contents.report.counts.locks += u64::from(holder.is_some());
    }

    fn add_access_record(&mut self, kind: &AccessKind, id: CatalogName, record: CatalogRecord) {
        // A snapshot from a cluster without ACLs must not lock the operator out of one with them.
        if kind.is_acl {
            self.contents.replaced_kinds.extend(ACCESS_KINDS.iter().filter(|kind| kind.is_acl).map(|kind| kind.name));
        }
        let added = u64::from(self.push(RestoredRecord::Access { kind: kind.name.into(), id, record }));
        let counts = &mut self.contents.report.counts;
        match kind.name {
            TOKEN => counts.tokens += added,
            POLICY => counts.policies += added,
            ROLE => counts.roles += added,
            AUTH_METHOD => counts.auth_methods += added,
            BINDING_RULE => counts.binding_rules += added,
            PREPARED_QUERY => counts.prepared_queries += added,
            _ => {}
        }
    }

    /// Adds a record to those to restore. Returns `false`, and counts it as lost, if it is too large.
    fn push(&mut self, record: RestoredRecord) -> bool {
        if record.bytes() > RECORD_BYTES_MAX {
            self.lose(&format!("catalog or ACL records over {} KiB", RECORD_BYTES_MAX >> 10));
            return false;
        }
        let highest = |record: &CatalogRecord| record.create_index.max(record.modify_index);
        self.note_index(match &record {
            RestoredRecord::Node { record, .. } | RestoredRecord::Access { record, .. } => highest(record),
            RestoredRecord::Service { service, .. } => highest(&service.record),
            RestoredRecord::Check { check, .. } => highest(&check.record),
            RestoredRecord::Session { session, .. } => session.create_index,
            RestoredRecord::Key { entry, .. } => entry.create_index.max(entry.modify_index),
            RestoredRecord::LockDelay { .. } => 0,
        });
        let (keys_bytes, catalog_bytes) = restored_bytes(&record);
        self.contents.report.keys_bytes += keys_bytes;
        self.contents.report.catalog_bytes += catalog_bytes;
        self.contents.records.push(record);
        true
    }
}

/// The description of services and checks that are lost together with what they belong to.
const ORPHANS: &str = "services and checks whose node or service is missing";

/// Returns a record with the indexes in `fields`. Its body is hasup's own if hasup wrote the file, else `converted`.
fn catalog_record(
    raw: &GoStruct<'_>,
    fields: JsonFields<'_>,
    converted: Bytes,
) -> Result<CatalogRecord, JsonFieldError> {
    let own = raw.bytes(OWN_BODY_FIELD);
    let body = if own.is_empty() { converted } else { own.into() };
    Ok(CatalogRecord {
        body,
        create_index: fields.unsigned("CreateIndex")?,
        modify_index: fields.unsigned("ModifyIndex")?,
    })
}

/// Returns the group and kind of a v2 resource, which is a Protocol Buffers message.
fn resource_type(resource: &[u8]) -> Option<(&[u8], &[u8])> {
    let id = protobuf_field(resource, 1)?;
    let kind = protobuf_field(id, 3)?;
    Some((protobuf_field(kind, 1)?, protobuf_field(kind, 3)?))
}

/// Returns the contents of the length-delimited field `number` of a message in which only such fields precede it.
fn protobuf_field(mut message: &[u8], number: u8) -> Option<&[u8]> {
    const LENGTH_DELIMITED: u8 = 2;
    loop {
        let (tag, rest) = message.split_first().filter(|(tag, _)| **tag & 0x87 == LENGTH_DELIMITED)?;
        let (length, rest) = rest.split_at(rest.iter().take(4).position(|byte| *byte < 0x80)? + 1);
        let length = length.iter().rev().fold(0, |length, byte| length << 7 | usize::from(byte & 0x7f));
        let (contents, rest) = rest.split_at_checked(length)?;
        if tag >> 3 == number {
            return Some(contents);
        }
        message = rest;
    }
}
