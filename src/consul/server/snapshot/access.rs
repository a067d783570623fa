//! Converts the records of the ACL table between hasup's form and that of Consul's snapshots: tokens, policies, roles,
//! auth methods, binding rules, prepared queries and the Autopilot configuration.

use std::time::Duration;

use hasup_base::config::Secret;
use hasup_store::tables::Bytes;
use hasup_store::tables::acl::AclTable;
use serde_json::{Value, json};

use super::archive::record_type;
use super::catalog::go_nanos;
use super::dropped_fields::FieldRules;
use super::msgpack::{GoStruct, go_time};
use crate::acl::records::{
    AUTH_METHOD, AclAuthMethod, AclBindingRule, AclIdentity, AclPolicy, AclRole, AclTemplateVariables,
    AclTemplatedPolicy, AclToken, BINDING_RULE, MANAGEMENT_POLICY_ID, POLICY, ROLE, TOKEN,
};
use crate::autopilot::{AUTOPILOT_RECORD, AutopilotConfig};
use crate::go::json::{JsonFieldError, JsonFields};
use crate::query::record::{PREPARED_QUERY, PreparedQuery};
use crate::records::{decode_record, encode_record};

/// A kind of record in the ACL table that Consul has too. All other kinds are hasup's own, and stay out of snapshots.
pub(super) struct AccessKind {
    /// The kind in the ACL table.
    pub(super) name: &'static str,
    pub(super) record_type: u8,
    /// The name of Consul's table, by which its snapshots state the index of the last change.
    pub(super) table: &'static str,
    /// Whether the kind belongs to the ACL system, which may be disabled.
    pub(super) is_acl: bool,
    /// Returns the ID and the body of a record of Consul.
    pub(super) read: fn(&GoStruct<'_>, &Value) -> ReadResult,
    /// Returns the fields of Consul's record, given the table and the record's ID and body.
    pub(super) write: fn(&AclTable, &str, &Bytes) -> ConsulFields,
    pub(super) field_rules: FieldRules,
}

impl AccessKind {
    /// Returns the fields of Consul's record that `body` holds. Links are empty, and byte strings are `null`.
    pub(super) fn kept_fields(&self, id: &str, body: &Bytes) -> Value {
        let (mut fields, binary) = (self.write)(&AclTable::default(), id, body);
        for (name, _) in binary {
            fields[name] = Value::Null;
        }
        fields
    }
}

/// The ID and the body of a record in the ACL table, or the reason why Consul's record is invalid.
pub(super) type ReadResult = Result<(String, Bytes), JsonFieldError>;

/// The fields of one of Consul's records: a JSON object, and the byte strings.
pub(super) type ConsulFields = (Value, Vec<(&'static str, Vec<u8>)>);

pub(super) const ACCESS_KINDS: [AccessKind; 7] = [
    AccessKind {
        name: TOKEN,
        record_type: record_type::TOKEN,
        table: "acl-tokens",
        is_acl: true,
        read: read_token,
        write: write_token,
        field_rules: FieldRules::TOKENS,
    },
    AccessKind {
        name: POLICY,
        record_type: record_type::POLICY,
        table: "acl-policies",
        is_acl: true,
        read: read_policy,
        write: write_policy,
        field_rules: FieldRules::POLICIES,
    },
    AccessKind {
        name: ROLE,
        record_type: record_type::ROLE,
        table: "acl-roles",
        is_acl: true,
        read: read_role,
        write: write_role,
        field_rules: FieldRules::ROLES,
    },
    AccessKind {
        name: BINDING_RULE,
        record_type: record_type::BINDING_RULE,
        table: "acl-binding-rules",
        is_acl: true,
        read: read_binding_rule,
        write: write_binding_rule,
        field_rules: FieldRules::BINDING_RULES,
    },
    AccessKind {
        name: AUTH_METHOD,
        record_type: record_type::AUTH_METHOD,
        table: "acl-auth-methods",
        is_acl: true,
        read: read_auth_method,
        write: write_auth_method,
        field_rules: FieldRules::AUTH_METHODS,
    },
    AccessKind {
        name: PREPARED_QUERY,
        record_type: record_type::PREPARED_QUERY,
        table: "prepared-queries",
        is_acl: false,
        read: read_query,
        write: write_query,
        field_rules: FieldRules::QUERIES,
    },
    AccessKind {
        name: AUTOPILOT_RECORD,
        record_type: record_type::AUTOPILOT,
        table: "autopilot-config",
        is_acl: false,
        read: read_autopilot,
        write: write_autopilot,
        field_rules: FieldRules::AUTOPILOT,
    },
];

/// The entry of Consul's index table that forbids another ACL bootstrap. Its value is the reset index.
pub(super) const BOOTSTRAP_INDEX: &str = "acl-token-bootstrap";

/// Returns the field `name`, which identifies a record, in lower case.
fn read_id(fields: JsonFields<'_>, name: &str) -> Result<String, JsonFieldError> {
    let id = fields.string(name)?.to_lowercase();
    if id.is_empty() { Err(format!("it has no {name}")) } else { Ok(id) }
}

/// Returns the `Hash` field. Consul caches parsed policies by it, so different contents need different hashes.
fn hash_field(body: &Bytes) -> (&'static str, Vec<u8>) {
    ("Hash", blake3::hash(body).as_bytes().to_vec())
}

fn read_links(fields: JsonFields<'_>, name: &str) -> Result<Vec<String>, JsonFieldError> {
    fields.objects(name, "structs.ACLLink")?.into_iter().map(|link| read_id(link, "ID")).collect()
}

fn links_json(access: &AclTable, kind: &str, ids: &[String]) -> Vec<Value> {
    let link =
        |id: &String| Some(json!({ "ID": id, "Name": decode_record::<Value>(&access.get(kind, id)?.body)["name"] }));
    ids.iter().filter_map(link).collect()
}

fn read_identities(fields: JsonFields<'_>) -> Result<Vec<AclIdentity>, JsonFieldError> {
    let services = fields.objects("ServiceIdentities", "structs.ACLServiceIdentity")?.into_iter().map(|service| {
        let (name, datacenters) = (service.string("ServiceName")?, service.strings("Datacenters")?.unwrap_or_default());
        Ok(AclIdentity { name, datacenters, is_node: false })
    });
    let nodes = fields.objects("NodeIdentities", "structs.ACLNodeIdentity")?.into_iter().map(|node| {
        Ok(AclIdentity { name: node.string("NodeName")?, datacenters: vec![node.string("Datacenter")?], is_node: true })
    });
    services.chain(nodes).collect()
}

fn read_variables(fields: JsonFields<'_>, name: &str) -> Result<Option<AclTemplateVariables>, JsonFieldError> {
    let variables = fields.object(name, "structs.ACLTemplatedPolicyVariables")?;
    variables.map(|variables| Ok(AclTemplateVariables { name: variables.string("Name")? })).transpose()
}

fn variables_json(variables: Option<&AclTemplateVariables>) -> Value {
    variables.map(|variables| json!({ "Name": variables.name })).into()
}

fn read_templated_policies(fields: JsonFields<'_>) -> Result<Vec<AclTemplatedPolicy>, JsonFieldError> {
    let read = |policy: JsonFields<'_>| {
        Ok(AclTemplatedPolicy {
            template_id: policy.string("TemplateID")?,
            template_name: policy.string("TemplateName")?,
            variables: read_variables(policy, "TemplateVariables")?,
            datacenters: policy.strings("Datacenters")?.unwrap_or_default(),
        })
    };
    fields.objects("TemplatedPolicies", "structs.ACLTemplatedPolicy")?.into_iter().map(read).collect()
}

/// Returns the fields that tokens and roles share.
fn grants_json(
    access: &AclTable,
    policies: &[String],
    identities: &[AclIdentity],
    templated: &[AclTemplatedPolicy],
) -> Value {
    let services = identities.iter().filter(|identity| !identity.is_node);
    let services = services.map(|service| json!({ "ServiceName": service.name, "Datacenters": service.datacenters }));
    let nodes = identities.iter().filter(|identity| identity.is_node);
    let nodes = nodes.map(|node| json!({ "NodeName": node.name, "Datacenter": node.datacenters.concat() }));
    let templated = templated.iter().map(|policy| {
        json!({
            "TemplateID": policy.template_id, "TemplateName": policy.template_name,
            "TemplateVariables": variables_json(policy.variables.as_ref()), "Datacenters": policy.datacenters,
        })
    });
    json!({
        "Policies": links_json(access, POLICY, policies), "ServiceIdentities": services.collect::<Value>(),
        "NodeIdentities": nodes.collect::<Value>(), "TemplatedPolicies": templated.collect::<Value>(),
    })
}

/// Returns whether a token has its rules in itself, as before Consul 1.4, or has not been given an accessor ID yet.
pub(super) fn is_legacy_token(token: &GoStruct<'_>) -> bool {
    !token.bytes("Rules").is_empty() || token.bytes("AccessorID").is_empty()
}

fn read_token(raw: &GoStruct<'_>, json: &Value) -> ReadResult {
    let fields = JsonFields::from_value(json)?;
    let (id, written_id) = (read_id(fields, "AccessorID")?, fields.string("AccessorID")?);
    let mut policies = read_links(fields, "Policies")?;
    if policies.is_empty() && fields.string("Type")? == "management" {
        policies.push(MANAGEMENT_POLICY_ID.to_owned());
    }
    let token = AclToken {
        written_id: if written_id == id { String::new() } else { written_id },
        secret: Secret::new(fields.string("SecretID")?),
        description: fields.string("Description")?,
        policies,
        roles: read_links(fields, "Roles")?,
        identities: read_identities(fields)?,
        templated_policies: read_templated_policies(fields)?,
        is_local: fields.boolean("Local")?,
        auth_method: fields.string("AuthMethod")?,
        created_ns: raw.time("CreateTime")?.unwrap_or(0),
        expires_ns: raw.time("ExpirationTime")?,
    };
    Ok((id, encode_record(&token)))
}

fn write_token(access: &AclTable, id: &str, body: &Bytes) -> ConsulFields {
    let token: AclToken = decode_record(body);
    let mut fields = grants_json(access, &token.policies, &token.identities, &token.templated_policies);
    fields["AccessorID"] = json!(if token.written_id.is_empty() { id } else { &token.written_id });
    fields["SecretID"] = json!(token.secret.expose());
    fields["Description"] = json!(token.description);
    fields["Roles"] = json!(links_json(access, ROLE, &token.roles));
    fields["Local"] = json!(token.is_local);
    fields["AuthMethod"] = json!(token.auth_method);
    let mut binary = vec![hash_field(body), ("CreateTime", go_time(token.created_ns))];
    binary.extend(token.expires_ns.map(|at_ns| ("ExpirationTime", go_time(at_ns))));
    (fields, binary)
}

fn read_policy(_: &GoStruct<'_>, json: &Value) -> ReadResult {
    let fields = JsonFields::from_value(json)?;
    let policy = AclPolicy {
        name: fields.string("Name")?,
        description: fields.string("Description")?,
        rules: fields.string("Rules")?,
        datacenters: fields.strings("Datacenters")?.unwrap_or_default(),
    };
    Ok((read_id(fields, "ID")?, encode_record(&policy)))
}

fn write_policy(_: &AclTable, id: &str, body: &Bytes) -> ConsulFields {
    let AclPolicy { name, description, rules, datacenters } = decode_record(body);
    let datacenters = Some(datacenters).filter(|datacenters| !datacenters.is_empty());
    let fields =
        json!({ "ID": id, "Name": name, "Description": description, "Rules": rules, "Datacenters": datacenters });
    (fields, vec![hash_field(body)])
}

fn read_role(_: &GoStruct<'_>, json: &Value) -> ReadResult {
    let fields = JsonFields::from_value(json)?;
    let role = AclRole {
        name: fields.string("Name")?,
        description: fields.string("Description")?,
        policies: read_links(fields, "Policies")?,
        identities: read_identities(fields)?,
        templated_policies: read_templated_policies(fields)?,
    };
    Ok((read_id(fields, "ID")?, encode_record(&role)))
}

fn write_role(access: &AclTable, id: &str, body: &Bytes) -> ConsulFields {
    let role: AclRole = decode_record(body);
    let mut fields = grants_json(access, &role.policies, &role.identities, &role.templated_policies);
    fields["ID"] = json!(id);
    fields["Name"] = json!(role.name);
    fields["Description"] = json!(role.description);
    (fields, vec![hash_field(body)])
}

fn read_binding_rule(_: &GoStruct<'_>, json: &Value) -> ReadResult {
    let fields = JsonFields::from_value(json)?;
    let rule = AclBindingRule {
        description: fields.string("Description")?,
        auth_method: fields.string("AuthMethod")?,
        selector: fields.string("Selector")?,
        bind_type: fields.string("BindType")?,
        bind_name: fields.string("BindName")?,
        bind_vars: read_variables(fields, "BindVars")?,
    };
    Ok((read_id(fields, "ID")?, encode_record(&rule)))
}

fn write_binding_rule(_: &AclTable, id: &str, body: &Bytes) -> ConsulFields {
    let rule: AclBindingRule = decode_record(body);
    let fields = json!({
        "ID": id, "Description": rule.description, "AuthMethod": rule.auth_method, "Selector": rule.selector,
        "BindType": rule.bind_type, "BindName": rule.bind_name, "BindVars": variables_json(rule.bind_vars.as_ref()),
    });
    (fields, Vec::new())
}

fn read_auth_method(_: &GoStruct<'_>, json: &Value) -> ReadResult {
    let fields = JsonFields::from_value(json)?;
    let method = AclAuthMethod {
        name: fields.string("Name")?,
        kind: fields.string("Type")?,
        display_name: fields.string("DisplayName")?,
        description: fields.string("Description")?,
        max_token_ttl_ns: fields.unsigned("MaxTokenTTL")?,
        token_locality: fields.string("TokenLocality")?,
        config: json["Config"].as_object().cloned().unwrap_or_default(),
    };
    Ok((read_id(fields, "Name")?, encode_record(&method)))
}

fn write_auth_method(_: &AclTable, _: &str, body: &Bytes) -> ConsulFields {
    let method: AclAuthMethod = decode_record(body);
    let fields = json!({
        "Name": method.name, "Type": method.kind, "DisplayName": method.display_name,
        "Description": method.description, "MaxTokenTTL": go_nanos(Duration::from_nanos(method.max_token_ttl_ns)),
        "TokenLocality": method.token_locality, "Config": method.config,
    });
    (fields, Vec::new())
}

fn read_query(_: &GoStruct<'_>, json: &Value) -> ReadResult {
    // The parser's message might quote the query's token.
    let query: PreparedQuery = serde_json::from_value(json.clone()).map_err(|_| "a field has the wrong type")?;
    Ok((read_id(JsonFields::from_value(json)?, "ID")?, encode_record(&query)))
}

fn write_query(_: &AclTable, id: &str, body: &Bytes) -> ConsulFields {
    let mut fields = json!(decode_record::<PreparedQuery>(body));
    fields["ID"] = json!(id);
    (fields, Vec::new())
}

fn read_autopilot(_: &GoStruct<'_>, json: &Value) -> ReadResult {
    Ok((AUTOPILOT_RECORD.to_owned(), encode_record(&AutopilotConfig::read(JsonFields::from_value(json)?)?)))
}

fn write_autopilot(_: &AclTable, _: &str, body: &Bytes) -> ConsulFields {
    (decode_record::<AutopilotConfig>(body).to_json(|span| go_nanos(span).into()), Vec::new())
}
