//! Handlers of `/v1/event`: user events that clients fire for all nodes.

use base64::prelude::{BASE64_STANDARD, Engine};
use hasup_store::tables::{ReplicatedState, TransactionStep, WatchTarget};
use uuid::Uuid;

use crate::Consul;
use crate::acl;
use crate::acl::{AccessLevel, AclResource, Authorizer};
use crate::pattern::BoundedRegex;
use crate::read;
use crate::records::{EventRecord, decode_record, encode_record};
use crate::reply::{HttpError, HttpReply};
use crate::request::Request;
use crate::view::{self, ServiceView};

/// Maximum size of an event's payload.
const PAYLOAD_BYTES_MAX: usize = 512;
/// Memory limit of one compiled event filter, enough for about 1,000 states.
const FILTER_BYTES_MAX: usize = 128 << 10;
/// Names and tags longer than this match no filter, as matching time grows with their length.
const MATCHED_BYTES_MAX: usize = 4 << 10;

/// Handles `/v1/event/fire/NAME`: stores a user event in the replicated tables.
pub(crate) async fn fire(consul: &Consul, request: Request) -> Result<HttpReply, HttpError> {
    let name = request.name();
    if name.is_empty() {
        return Err(HttpError::bad_request("Missing name"));
    }
    if request.get("service").is_empty() && !request.get("tag").is_empty() {
        return Err(HttpError::internal("Cannot provide tag filter without service filter"));
    }
    read::check_datacenter(consul.settings(), &request)?;
    acl::authorizer(consul, &request).await?.require(AccessLevel::Write, AclResource::Event, &name)?;
    for filter in ["node", "service", "tag"] {
        BoundedRegex::compile(request.get(filter), FILTER_BYTES_MAX)
            .map_err(|error| HttpError::internal(format!("Invalid {filter} filter: {error}")))?;
    }
    if request.body.len() > PAYLOAD_BYTES_MAX {
        let told = format!("user event exceeds configured limit of {PAYLOAD_BYTES_MAX} bytes before encoding");
        return Err(HttpError::internal(told));
    }
    let record = EventRecord {
        id: Uuid::new_v4().to_string(),
        name,
        payload: (!request.body.is_empty()).then(|| BASE64_STANDARD.encode(&request.body)),
        node_filter: request.get("node").to_owned(),
        service_filter: request.get("service").to_owned(),
        tag_filter: request.get("tag").to_owned(),
        version: 1,
        l_time: 0,
    };
    consul
        .apply_client_steps(vec![TransactionStep::FireEvent { body: encode_record(&record) }])
        .await?
        .map_err(|_| HttpError::internal("the event was not fired"))?;
    Ok(HttpReply::json(&record))
}

/// Returns whether an event's node, service and tag filters select `node`.
fn targets_node(event: &EventRecord, state: &ReplicatedState, node: &str) -> bool {
    let compile = |filter: &str| BoundedRegex::compile(filter, FILTER_BYTES_MAX).ok();
    let fits = |filter: &Option<BoundedRegex>, text: &str| {
        text.len() <= MATCHED_BYTES_MAX && filter.as_ref().is_some_and(|filter| filter.is_match(text))
    };
    let has_service = || {
        let (name, tag) = (compile(&event.service_filter), compile(&event.tag_filter));
        let has_tag = |service: &ServiceView| {
            event.tag_filter.is_empty() || service.record.tags.iter().flatten().any(|found| fits(&tag, found))
        };
        view::services_of(state, node).iter().any(|service| fits(&name, &service.name) && has_tag(service))
    };
    (event.node_filter.is_empty() || fits(&compile(&event.node_filter), node))
        && (event.service_filter.is_empty() || has_service())
}

/// Returns the events that a request selects, newest first, each with its log index as the Lamport time. An event's
/// filters are evaluated only if the client may read it, as it is omitted from the response otherwise.
fn matching_events<'a>(
    consul: &'a Consul,
    state: &'a ReplicatedState,
    request: &'a Request,
    rights: &'a Authorizer,
) -> impl Iterator<Item = EventRecord> + 'a {
    let all = state.catalog.events.iter().rev();
    let all = all.map(|event| EventRecord { l_time: event.create_index, ..decode_record(&event.body) });
    let name = request.get("name");
    let all = all.filter(move |event| name.is_empty() || name == event.name);
    all.filter(move |event| !may_read(rights, event) || targets_node(event, state, request.agent_node(consul)))
}

fn may_read(rights: &Authorizer, event: &EventRecord) -> bool {
    rights.allows(AccessLevel::Read, AclResource::Event, &event.name)
}

/// Derives the index of the event list from the newest event's ID. It signals a change, but has no order.
fn event_list_index(newest: Option<&EventRecord>) -> u64 {
    let Some(id) = newest.and_then(|event| Uuid::parse_str(&event.id).ok()) else { return 1 };
    let (upper, lower) = id.as_u64_pair();
    upper ^ lower
}

/// Handles `/v1/event/list`: lists the stored user events whose filters select this node, oldest first.
pub(crate) async fn list(consul: &Consul, request: Request) -> Result<HttpReply, HttpError> {
    let watch = WatchTarget::Catalog;
    let rights = acl::authorizer(consul, &request).await?;
    let has_changed = |state: &ReplicatedState, since: u64| {
        event_list_index(matching_events(consul, state, &request, &rights).next().as_ref()) != since
    };
    let read = read::read_tables(consul, &request, &watch, has_changed).await?;
    let count = if read.rights.may_read_any(AclResource::Event) { usize::MAX } else { 1 };
    let mut events: Vec<EventRecord> =
        matching_events(consul, &read.state, &request, &read.rights).take(count).collect();
    // For an event that the client may not read, the index reveals only that it occurred.
    let index = event_list_index(events.first());
    events.retain(|event| may_read(&read.rights, event));
    events.reverse();
    Ok(HttpReply::json(&events).with_index_header(index))
}
