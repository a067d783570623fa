//! Finds the fields of Consul's records that an import drops.
//!
//! A record is compared with the fields that hasup would write for it in a snapshot of its own. A field that is set in
//! the first and absent from the second is dropped, so there is no list of known fields to maintain.

use std::collections::BTreeSet;

use rmpv::ValueRef;
use serde_json::Value;

use super::export::OWN_BODY_FIELD;
use super::msgpack::{GoFields, GoStruct, string_bytes};
use super::report::{NAME_BYTES_MAX, SnapshotReport};

/// The fields of any record that hold none of its data. The indexes are restored apart from the record's body.
const BOOKKEEPING_FIELDS: [&str; 3] = ["CreateIndex", "ModifyIndex", "Hash"];

/// The rules for comparing one kind of record.
pub(super) struct FieldRules {
    /// The name of the kind in the plural.
    records: &'static str,
    /// The field that holds the record, if it is nested in another.
    nested_in: Option<&'static str>,
    /// The paths that are never reported, although the comparison does not find them.
    exempt: &'static [&'static str],
    /// Whether a dropped field may have restricted access, so that dropping it needs the operator's consent.
    needs_consent: bool,
}

impl FieldRules {
    const fn new(records: &'static str, exempt: &'static [&'static str]) -> Self {
        Self { records, nested_in: None, exempt, needs_consent: false }
    }

    const fn of_acl(records: &'static str, exempt: &'static [&'static str]) -> Self {
        Self { needs_consent: true, ..Self::new(records, exempt) }
    }

    /// A key is read field by field, and compared with nothing.
    pub(super) const KEYS: Self = Self::new("keys", &["Key", "Value", "Flags", "Session", "LockIndex"]);
    pub(super) const SESSIONS: Self = Self::new("sessions", &[]);
    pub(super) const NODES: Self = Self::new("nodes", &[]);
    pub(super) const SERVICES: Self = Self {
        records: "services",
        nested_in: Some("Service"),
        exempt: &[
            // These two are counted as losses.
            "AI",
            "Proxy.LocalServicePorts",
            // Consul's internal notes on the origin of a registration.
            "LocallyRegisteredAsSidecar",
            "Proxy.Upstreams.CentrallyConfigured",
        ],
        needs_consent: false,
    };
    pub(super) const CHECKS: Self = Self {
        records: "checks",
        nested_in: Some("Check"),
        exempt: &[
            // These four are stored beside the body.
            "Node",
            "CheckID",
            "ServiceID",
            "Status",
            // Copies of the service's fields, and the time of the last run.
            "ServiceName",
            "ServiceTags",
            "LastCheckStartTime",
        ],
        needs_consent: false,
    };
    /// Links are kept, but only written if their target exists. A legacy `Type` becomes a link, and `Name` is a loss.
    pub(super) const TOKENS: Self =
        Self::of_acl("ACL tokens", &["Policies.ID", "Policies.Name", "Roles.ID", "Roles.Name", "Type", "Name"]);
    pub(super) const POLICIES: Self = Self::of_acl("ACL policies", &[]);
    /// Links are kept, but only written if their target exists.
    pub(super) const ROLES: Self = Self::of_acl("ACL roles", &["Policies.ID", "Policies.Name"]);
    pub(super) const BINDING_RULES: Self = Self::of_acl("ACL binding rules", &[]);
    /// A `TokenNameFormat` other than the default is counted as a loss.
    pub(super) const AUTH_METHODS: Self = Self::of_acl("ACL auth methods", &["TokenNameFormat"]);
    pub(super) const QUERIES: Self = Self::new("prepared queries", &[]);
    pub(super) const AUTOPILOT: Self = Self::new("Autopilot configurations", &[]);

    /// Counts each field that is set in `record` and absent from the result of `kept`, once per record.
    pub(super) fn count(&self, record: &GoStruct<'_>, kept: impl FnOnce() -> Value, report: &mut SnapshotReport) {
        // A record that hasup wrote is restored from its own body, which is complete.
        if !record.bytes(OWN_BODY_FIELD).is_empty() {
            return;
        }

        let fields = self.nested_in.map_or(record.fields(), |name| record.nested_fields(name));
        let mut paths = BTreeSet::new();
        self.compare_fields(fields, &kept(), "", &mut paths);
        for path in paths {
            report.dropped_fields.add_named(&format!("{} with the field", self.records), path.as_bytes());
            if self.needs_consent {
                let what = format!("possible restrictions of {} in the field", self.records);
                report.losses.add_named(&what, path.as_bytes());
            }
        }
    }

    fn compare_fields(&self, fields: &GoFields<'_>, kept: &Value, prefix: &str, paths: &mut BTreeSet<String>) {
        for (name, value) in fields {
            let name = String::from_utf8_lossy(string_bytes(name).unwrap_or_default());
            if !is_set(&name, value) {
                continue;
            }
            let path: String = prefix.chars().chain(name.chars()).take(NAME_BYTES_MAX).collect();
            if let Some(kept) = kept.get(&*name) {
                self.compare_value(value, kept, &format!("{path}."), paths);
            } else if !BOOKKEEPING_FIELDS.contains(&path.as_str()) && !self.exempt.contains(&path.as_str()) {
                // The keys inside a dropped field may be the user's data, so the path ends here.
                paths.insert(path);
            }
        }
    }

    fn compare_value(&self, value: &ValueRef<'_>, kept: &Value, prefix: &str, paths: &mut BTreeSet<String>) {
        match value {
            ValueRef::Map(fields) => self.compare_fields(fields, kept, prefix, paths),
            ValueRef::Array(items) => {
                for (index, item) in items.iter().enumerate() {
                    self.compare_value(item, &kept[index], prefix, paths);
                }
            }
            _ => {}
        }
    }
}

/// Returns whether the field `name` differs from Go's zero value, and from Consul Enterprise's default namespace and
/// partition.
fn is_set(name: &str, value: &ValueRef<'_>) -> bool {
    match value {
        ValueRef::Nil => false,
        ValueRef::Boolean(flag) => *flag,
        ValueRef::Integer(number) => number.as_u64() != Some(0),
        ValueRef::F32(number) => *number != 0.0,
        ValueRef::F64(number) => *number != 0.0,
        ValueRef::String(_) | ValueRef::Binary(_) => match string_bytes(value).unwrap_or_default() {
            // The second is the zero timestamp: a version, seconds and nanoseconds, and any time zone.
            [] | [1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, _, _] => false,
            b"default" => !name.ends_with("Namespace") && !name.ends_with("Partition"),
            _ => true,
        },
        ValueRef::Array(items) => !items.is_empty(),
        ValueRef::Map(fields) => fields
            .iter()
            .any(|(name, value)| is_set(&String::from_utf8_lossy(string_bytes(name).unwrap_or_default()), value)),
        ValueRef::Ext(..) => true,
    }
}
