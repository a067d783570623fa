//! The catalog as clients see it: registered entries, combined with hasup's own services in Consul's terms.
//!
//! PostgreSQL is not stored in the catalog but derived from the assignment, so its tags change at the same moment as
//! the active role.

use std::collections::BTreeSet;

use hasup_base::types::NodeId;
use hasup_ha::record::Member;
use hasup_store::tables::catalog::{CatalogName, CatalogRecord, Health, StoredCheck, StoredService};
use hasup_store::tables::{ReplicatedState, TransactionStep};

use crate::go::quoted;
use crate::records::{CheckRecord, NodeRecord, ServiceAddress, ServiceRecord, decode_record, try_decode_record};
use crate::registration::{CONNECT_PROXY_KIND, proxy_destination_service_name};
use crate::reply::HttpError;

/// Name of the service that lists the cluster's own nodes.
pub(crate) const CONSUL_SERVICE: &str = "consul";
/// Name of the service that lists the cluster's PostgreSQL servers.
pub(crate) const POSTGRES_SERVICE: &str = "postgresql";
/// Name of the service that carries hasup's own checks on each node.
pub(crate) const HASUP_SERVICE: &str = "hasup";
/// Tag of a managed service on the active node.
pub(crate) const ACTIVE_TAG: &str = "active";
/// Tag of a managed service on a non-active node.
pub(crate) const STANDBY_TAG: &str = "standby";
/// Tag of the PostgreSQL primary.
const PRIMARY_TAG: &str = "primary";
/// Tag of a PostgreSQL standby.
const REPLICA_TAG: &str = "replica";

/// A catalog node with its decoded record and indexes.
#[derive(Debug, Clone)]
pub(crate) struct NodeView {
    pub(crate) name: CatalogName,
    pub(crate) record: NodeRecord,
    pub(crate) create_index: u64,
    pub(crate) modify_index: u64,
}

/// A service instance with its decoded record and indexes.
#[derive(Debug, Clone)]
pub(crate) struct ServiceView {
    pub(crate) node: CatalogName,
    pub(crate) id: CatalogName,
    pub(crate) name: CatalogName,
    pub(crate) record: ServiceRecord,
    pub(crate) create_index: u64,
    pub(crate) modify_index: u64,
}

impl ServiceView {
    /// Returns whether the service has this tag, ignoring case.
    pub(crate) fn has_tag(&self, wanted: &str) -> bool {
        self.record.tags.iter().flatten().any(|tag| tag.eq_ignore_ascii_case(wanted))
    }
}

/// A health check with its decoded record and the service that it belongs to.
#[derive(Debug, Clone)]
pub(crate) struct CheckView {
    pub(crate) node: CatalogName,
    pub(crate) id: CatalogName,
    pub(crate) service_id: String,
    pub(crate) service_name: String,
    pub(crate) service_tags: Option<Vec<String>>,
    pub(crate) health: Health,
    pub(crate) record: CheckRecord,
    pub(crate) create_index: u64,
    pub(crate) modify_index: u64,
}

pub(crate) fn node_view(name: &CatalogName, record: &CatalogRecord) -> NodeView {
    NodeView {
        name: name.clone(),
        record: decode_record(&record.body),
        create_index: record.create_index,
        modify_index: record.modify_index,
    }
}

/// Finds a node by its name, ignoring case.
pub(crate) fn find_catalog_node_by_name(state: &ReplicatedState, name: &str) -> Option<NodeView> {
    let nodes = &state.catalog.nodes;
    let alike = || nodes.iter().find(|(known, _)| known.eq_ignore_ascii_case(name));
    let (name, record) = nodes.get_key_value(name).or_else(alike)?;
    Some(node_view(name, record))
}

pub(crate) fn nodes(state: &ReplicatedState) -> impl Iterator<Item = NodeView> {
    state.catalog.nodes.iter().map(|(name, record)| node_view(name, record))
}

fn service_view(node: &CatalogName, id: &CatalogName, service: &StoredService) -> ServiceView {
    ServiceView {
        node: node.clone(),
        id: id.clone(),
        name: service.name.clone(),
        record: decode_record(&service.record.body),
        create_index: service.record.create_index,
        modify_index: service.record.modify_index,
    }
}

/// Returns whether the service `id` on `node` is managed by hasup.
fn is_managed_instance(state: &ReplicatedState, node: &CatalogName, id: &CatalogName) -> bool {
    let known = state.catalog.services.get(&(node.clone(), id.clone()));
    known.is_some_and(|known| !decode_record::<ServiceRecord>(&known.record.body).managed.is_empty())
}

/// Returns whether a client has registered a service.
pub(crate) fn has_registered_service(state: &ReplicatedState) -> bool {
    state.catalog.services.keys().any(|(node, id)| **id != *CONSUL_SERVICE && !is_managed_instance(state, node, id))
}

/// Returns whether the service name is reserved, so that only hasup defines its instances.
fn is_managed_name(state: &ReplicatedState, name: &str) -> bool {
    // The ID of a managed service equals its name.
    let mut nodes = state.members.values().map(|member| CatalogName::from(member.name.as_str()));
    name == POSTGRES_SERVICE && postgres_instances(state).next().is_some()
        || nodes.any(|node| is_managed_instance(state, &node, &CatalogName::from(name)))
}

/// Returns whether the tags or instances of a service depend on its nodes' roles. The name is matched ignoring case.
pub(crate) fn follows_role(state: &ReplicatedState, name: &str) -> bool {
    is_managed_name(state, &canonical_service_name(state, name))
}

/// Returns the active node. A site that does not write has none.
fn active_node(state: &ReplicatedState) -> Option<NodeId> {
    state.assignment.as_ref().filter(|record| !record.receives()).map(|record| record.node)
}

fn role_tag(state: &ReplicatedState, node: &str) -> &'static str {
    let active = active_node(state).and_then(|node| state.members.get(&node));
    if active.is_some_and(|active| active.name.as_str() == node) { ACTIVE_TAG } else { STANDBY_TAG }
}

/// Returns whether `check` belongs to a managed service that does not run in its node's role. It is stored as critical,
/// so that the service is unhealthy after a role change until it has started.
fn is_hidden_by_role(state: &ReplicatedState, check: &CheckView) -> bool {
    let placement = || {
        let service = state.catalog.services.get(&(check.node.clone(), check.service_id.as_str().into()))?;
        // The check of an unreadable record stays visible.
        try_decode_record::<ServiceRecord>(&service.record.body).map(|record| record.managed)
    };
    let is_elsewhere = |placement: String| ![role_tag(state, &check.node), "everywhere"].contains(&placement.as_str());
    check.record.is_managed && placement().is_some_and(is_elsewhere)
}

/// Tags a managed service with its node's current role. Returns `None` if the service does not run in that role, or if
/// a client registered it under a managed name.
fn apply_role(state: &ReplicatedState, service: ServiceView) -> Option<ServiceView> {
    if service.record.managed.is_empty() {
        return (!is_managed_name(state, &service.name)).then_some(service);
    }
    let role = role_tag(state, &service.node);
    let is_there = [role, "everywhere"].contains(&service.record.managed.as_str());
    let record = ServiceRecord { tags: Some(vec![role.to_owned()]), ..service.record };
    is_there.then_some(ServiceView { record, ..service })
}

/// Returns a registered service as clients currently see it, or `None` if it is hidden by its role or by a managed
/// service of the same name.
pub(crate) fn service_view_if_visible(
    state: &ReplicatedState,
    node: &CatalogName,
    id: &CatalogName,
    found: &StoredService,
) -> Option<ServiceView> {
    apply_role(state, service_view(node, id, found))
}

/// Fails if a client's steps would change a service or check that hasup manages.
pub(crate) fn reject_changes_to_managed_entries(
    state: &ReplicatedState,
    steps: &[TransactionStep],
) -> Result<(), HttpError> {
    let is_own = |node: &CatalogName, id: &CatalogName| is_managed_instance(state, node, id);
    let is_own_check = |node: &CatalogName, id: &CatalogName| {
        let known = state.catalog.checks.get(&(node.clone(), id.clone()));
        known.is_some_and(|known| decode_record::<CheckRecord>(&known.record.body).is_managed)
    };
    for step in steps {
        let taken = match step {
            TransactionStep::PutService { node, id, name, body } => {
                let again = !decode_record::<ServiceRecord>(body).managed.is_empty();
                (!again && (is_managed_name(state, name) || is_own(node, id))).then_some(name)
            }
            TransactionStep::PutCheck { node, id, service, body, .. } => {
                let is_of_it = service.as_ref().is_some_and(|service| is_own(node, service));
                (!decode_record::<CheckRecord>(body).is_managed && (is_of_it || is_own_check(node, id))).then_some(id)
            }
            _ => None,
        };
        if let Some(name) = taken {
            return Err(HttpError::forbidden(format!(
                "Permission denied: nothing was changed. hasup itself manages {}: use another name",
                quoted(name)
            )));
        }
    }
    Ok(())
}

/// Returns the registered spelling of a service name that may differ in letter case.
fn canonical_service_name(state: &ReplicatedState, name: &str) -> CatalogName {
    if name == POSTGRES_SERVICE || state.catalog.instances(name).next().is_some() {
        return name.into();
    }
    let alike = state.catalog.service_names().find(|known| known.eq_ignore_ascii_case(name));
    alike
        .cloned()
        .unwrap_or_else(|| if name.eq_ignore_ascii_case(POSTGRES_SERVICE) { POSTGRES_SERVICE } else { name }.into())
}

/// Returns the visible instances of a service, in the order that all responses use.
pub(crate) fn instances(state: &ReplicatedState, name: &str) -> Vec<ServiceView> {
    let name = &*canonical_service_name(state, name);
    let mut found: Vec<ServiceView> = state
        .catalog
        .instances(name)
        .filter_map(|(node, id, found)| apply_role(state, service_view(node, id, found)))
        .collect();
    if name == POSTGRES_SERVICE {
        found.extend(postgres_instances(state));
        found.sort_by(|one, other| (&one.node, &one.id).cmp(&(&other.node, &other.id)));
    }
    found
}

/// Returns the instances through which a service is reached in a mesh: its proxies and its Connect-native instances.
pub(crate) fn connect_instances(state: &ReplicatedState, name: &str) -> Vec<ServiceView> {
    let all = state.catalog.services.iter().map(|((node, id), found)| service_view(node, id, found));
    all.filter(|found| {
        let is_named = |other: &str| other.eq_ignore_ascii_case(name);
        found.record.is_native && is_named(&found.name)
            || found.record.kind == CONNECT_PROXY_KIND && is_named(proxy_destination_service_name(&found.record))
    })
    .collect()
}

/// Returns the log index of the last change of a service, its nodes or its checks.
pub(crate) fn service_index(state: &ReplicatedState, name: &str) -> u64 {
    let name = &*canonical_service_name(state, name);
    let index = state.catalog.service_index(name);
    if name != POSTGRES_SERVICE && is_managed_name(state, name) {
        index.max(state.catalog.indexes.role)
    } else if name == POSTGRES_SERVICE {
        index.max(state.catalog.indexes.role).max(state.catalog.service_index(CONSUL_SERVICE))
    } else {
        index
    }
}

/// Returns the log index of the last change of any service.
pub(crate) fn last_change_index_of_any_service(state: &ReplicatedState) -> u64 {
    state.catalog.indexes.services.max(state.catalog.indexes.role)
}

pub(crate) fn services_of(state: &ReplicatedState, node: &str) -> Vec<ServiceView> {
    let name = CatalogName::from(node);
    let mut found: Vec<ServiceView> = state
        .catalog
        .services_of(node)
        .filter_map(|(id, found)| apply_role(state, service_view(&name, id, found)))
        .collect();
    found.extend(postgres_instances(state).filter(|service| service.node == name));
    found.sort_by(|one, other| one.id.cmp(&other.id));
    found
}

/// Returns the names of all services, including `postgresql`.
pub(crate) fn service_names(state: &ReplicatedState) -> BTreeSet<CatalogName> {
    let mut names: BTreeSet<CatalogName> = state.catalog.service_names().cloned().collect();
    names.extend(postgres_instances(state).next().map(|service| service.name));
    names
}

/// Derives the instances of the `postgresql` service from the data members and the assignment.
fn postgres_instances(state: &ReplicatedState) -> impl Iterator<Item = ServiceView> {
    let active = active_node(state);
    let data = state.members.values().filter(|member| state.assignment.is_some() && member.runs_postgres());
    data.filter(|member| state.catalog.nodes.contains_key(member.name.as_str())).map(move |member| {
        let tag = if Some(member.id) == active { PRIMARY_TAG } else { REPLICA_TAG };
        let index = state.catalog.indexes.role.max(1);
        ServiceView {
            node: CatalogName::from(member.name.as_str()),
            id: POSTGRES_SERVICE.into(),
            name: POSTGRES_SERVICE.into(),
            record: postgres_record(member, tag),
            create_index: index,
            modify_index: index,
        }
    })
}

fn postgres_record(member: &Member, tag: &str) -> ServiceRecord {
    let (address, port) = (member.postgres_host.trim_matches(['[', ']']).to_owned(), i64::from(member.postgres_port));
    ServiceRecord {
        tags: Some(vec![tag.to_owned()]),
        tagged_addresses: default_tagged_addresses(&address, port),
        address,
        port,
        ..ServiceRecord::default()
    }
}

/// Builds a service's default `lan` and `wan` tagged addresses. Returns an empty map for a host name.
pub(crate) fn default_tagged_addresses(address: &str, port: i64) -> std::collections::BTreeMap<String, ServiceAddress> {
    let family = match address.parse::<std::net::IpAddr>() {
        Ok(std::net::IpAddr::V4(_)) => "ipv4",
        Ok(std::net::IpAddr::V6(_)) => "ipv6",
        Err(_) => return std::collections::BTreeMap::new(),
    };
    let found = ServiceAddress { address: address.to_owned(), port };
    ["lan", "wan"].into_iter().map(|net| (format!("{net}_{family}"), found.clone())).collect()
}

pub(crate) fn check_view(
    state: &ReplicatedState,
    node: &CatalogName,
    id: &CatalogName,
    check: &StoredCheck,
) -> CheckView {
    let about = check
        .service
        .as_ref()
        .and_then(|service| state.catalog.services.get(&(node.clone(), service.clone())).map(|found| (service, found)));
    let record: Option<ServiceRecord> = about.map(|(_, found)| decode_record(&found.record.body));
    CheckView {
        node: node.clone(),
        id: id.clone(),
        service_id: about.map(|(id, _)| id.to_string()).unwrap_or_default(),
        service_name: about.map(|(_, found)| found.name.to_string()).unwrap_or_default(),
        service_tags: record.and_then(|record| record.tags),
        health: check.health,
        record: decode_record(&check.record.body),
        create_index: check.record.create_index,
        modify_index: check.record.modify_index,
    }
}

/// Returns the check that has this ID on a node.
pub(crate) fn find_check_by_id(state: &ReplicatedState, node: &str, id: &str) -> Option<CheckView> {
    let key = (CatalogName::from(node), CatalogName::from(id));
    let registered = state.catalog.checks.get(&key).map(|found| check_view(state, &key.0, &key.1, found));
    registered.or_else(|| postgres_check(state).filter(|check| check.node == key.0 && check.id == key.1))
}

/// Returns all visible checks, sorted by node and ID.
pub(crate) fn checks(state: &ReplicatedState) -> Vec<CheckView> {
    let registered = state.catalog.checks.iter().map(|((node, id), found)| check_view(state, node, id, found));
    let mut all: Vec<CheckView> =
        registered.filter(|check| !is_hidden_by_role(state, check)).chain(postgres_check(state)).collect();
    all.sort_by(|one, other| (&one.node, &one.id).cmp(&(&other.node, &other.id)));
    all
}

/// Returns the visible checks of a node, including those of its services.
pub(crate) fn checks_of(state: &ReplicatedState, node: &str) -> Vec<CheckView> {
    let name = CatalogName::from(node);
    let mut all: Vec<CheckView> =
        state.catalog.checks_of(node).map(|(id, found)| check_view(state, &name, id, found)).collect();
    all.retain(|check| !is_hidden_by_role(state, check));
    all.extend(postgres_check(state).filter(|check| *check.node == *node));
    all
}

/// Returns the visible checks of a service and of its node. It decodes no check of the node's other services.
pub(crate) fn checks_affecting(state: &ReplicatedState, service: &ServiceView) -> Vec<CheckView> {
    let node = &service.node;
    let stored =
        state.catalog.checks_of(node).filter(|(_, check)| check.service.as_ref().is_none_or(|id| *id == service.id));
    let mut all: Vec<CheckView> = stored.map(|(id, found)| check_view(state, node, id, found)).collect();
    all.retain(|check| !is_hidden_by_role(state, check));
    all.extend(postgres_check(state).filter(|check| check.node == *node && *check.service_id == *service.id));
    all
}

/// Derives the check that reports whether the active node's PostgreSQL accepts writes.
fn postgres_check(state: &ReplicatedState) -> Option<CheckView> {
    let record = state.assignment.as_ref()?;
    let service =
        postgres_instances(state).find(|service| service.record.tags.iter().flatten().any(|tag| tag == PRIMARY_TAG))?;
    let (health, output) = if record.opened {
        (Health::Passing, "PostgreSQL takes writes")
    } else {
        (Health::Critical, "PostgreSQL is being promoted and takes no writes yet")
    };
    Some(CheckView {
        node: service.node,
        id: "service:postgresql".into(),
        service_id: POSTGRES_SERVICE.to_owned(),
        service_name: POSTGRES_SERVICE.to_owned(),
        service_tags: service.record.tags,
        health,
        record: CheckRecord {
            name: "PostgreSQL takes writes".to_owned(),
            output: output.to_owned(),
            ..CheckRecord::default()
        },
        create_index: service.create_index,
        modify_index: service.modify_index,
    })
}
