//! Consul's DNS: nodes and services by name.
//!
//! ```text
//! clients ──► listen ──► Consul::resolve ──► asked: what a name asks for
//!                             │    │         answer: the records, from the tables as they are now
//!                             │    └───────► size: what fits into the reply
//!                             └────────────► recursors: names of other domains, where an operator has named some
//! ```
//!
//! `asked`, `answer` and `size` are pure. Nothing is kept between two questions, so an answer follows the tables at once.

mod answer;
mod asked;
mod listen;
mod recursors;
mod size;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use hasup_core::sys::clock::wall_now;
use hickory_proto::op::{Edns, Message, MessageType, Metadata, OpCode, Query, ResponseCode};
use hickory_proto::rr::Name;
use hickory_proto::rr::rdata::opt::{EdnsCode, EdnsOption};
use uuid::Uuid;

pub use self::listen::{DnsPort, serve_dns};

use self::answer::{Answer, Outside, Search, View};
use crate::Consul;

/// How long an answer by role may wait for a majority: an election takes less, and clients ask again after some seconds.
const LEADER_LIMIT: Duration = Duration::from_millis(1500);

/// How questions by DNS are answered. The defaults are Consul's.
#[derive(Debug, Clone)]
pub struct DnsSettings {
    /// The domain that all names end with.
    pub domain: Domain,
    /// A second one.
    pub alt_domain: Option<Domain>,
    /// Whether instances are left out that warn, beside those that are critical.
    pub only_passing: bool,
    /// How long clients may keep what they hear of nodes.
    pub node_ttl: Duration,
    /// The same by the name of a service. A name may end with `*`, and the longest that fits counts.
    pub service_ttl: BTreeMap<String, Duration>,
    /// The most answers by UDP to clients that take 512 bytes.
    pub udp_answers_max: usize,
    /// The most addresses for a service; any number where 0.
    pub addresses_max: usize,
    /// Whether a reply says that answers were left out.
    pub tells_truncation: bool,
    /// Whether what a node says of itself comes along with its address.
    pub adds_node_meta: bool,
    /// Whether names are written once.
    pub compresses: bool,
    /// What other name servers are told of the domain.
    pub soa: Soa,
    /// Who is asked for names of other domains.
    pub recursors: Vec<SocketAddr>,
    /// How long one of them may take.
    pub recursor_timeout: Duration,
    /// Whether the first one is not always asked first.
    pub shuffles_recursors: bool,
}

impl Default for DnsSettings {
    fn default() -> Self {
        Self {
            domain: Domain::default(),
            alt_domain: None,
            only_passing: false,
            node_ttl: Duration::ZERO,
            service_ttl: BTreeMap::new(),
            udp_answers_max: 3,
            addresses_max: 0,
            tells_truncation: false,
            adds_node_meta: true,
            compresses: true,
            soa: Soa::default(),
            recursors: Vec::new(),
            recursor_timeout: Duration::from_secs(2),
            shuffles_recursors: false,
        }
    }
}

/// What other name servers are told of the domain, in seconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Soa {
    /// After how long they look for a change.
    pub refresh: u32,
    /// After how long again, where they got no answer.
    pub retry: u32,
    /// After how long without one they forget the domain.
    pub expire: u32,
    /// For how long they believe that a name does not exist.
    pub min_ttl: u32,
}

impl Default for Soa {
    fn default() -> Self {
        Self { refresh: 3600, retry: 600, expire: 86_400, min_ttl: 0 }
    }
}

/// The end of names that are answered here.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Domain(Name);

impl Default for Domain {
    fn default() -> Self {
        Self(Name::from_labels(["consul"]).expect("a short label is one"))
    }
}

impl std::str::FromStr for Domain {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let labels = text.strip_suffix('.').unwrap_or(text).split('.');
        let labels: Vec<String> = labels.map(str::to_ascii_lowercase).collect();
        let is_valid = |label: &String| {
            !label.is_empty() && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'))
        };
        let name = Name::from_labels(labels.iter().map(String::as_bytes)).ok();
        name.filter(|_| labels.iter().all(is_valid))
            .map(Self)
            .ok_or("it is no domain, like consul or consul.example.org")
    }
}

/// How a question came.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Transport {
    Udp,
    Tcp,
}

/// The longest query. One has a name of up to 255 bytes and a few options.
const QUERY_BYTES_MAX: usize = 4 << 10;

/// Returns whether a message is small enough to be parsed: the parser allocates for the records that the header announces.
fn is_small(message: &[u8]) -> bool {
    const RECORDS_MAX: usize = 16;
    let counts = message.get(4..12).unwrap_or_default().chunks_exact(2);
    let records: usize = counts.map(|count| usize::from(u16::from_be_bytes([count[0], count[1]]))).sum();
    message.len() <= QUERY_BYTES_MAX && records <= RECORDS_MAX
}

/// Returns the answer to what cannot be taken for a question; none where it may itself be an answer.
fn refuse(question: &[u8], code: ResponseCode) -> Option<Vec<u8>> {
    const HEAD_BYTES: usize = 12;
    const IS_ANSWER: u8 = 0x80;
    if question.len() < HEAD_BYTES || question[2] & IS_ANSWER != 0 {
        return None;
    }
    let id = u16::from_be_bytes([question[0], question[1]]);
    let mut reply = Message::response(id, OpCode::from_u8(question[2] >> 3 & 0xF));
    reply.metadata.response_code = code;
    reply.to_vec().ok()
}

/// Returns what a reply says of the longest datagram and of the client's network, as far as the question did.
fn edns(asked: &Edns) -> Edns {
    let mut edns = Edns::new();
    edns.set_max_payload(asked.max_payload());
    if let Some(EdnsOption::Subnet(subnet)) = asked.option(EdnsCode::Subnet) {
        let mut subnet = *subnet;
        // no answer depends on it
        subnet.set_scope_prefix(0);
        edns.options_mut().insert(EdnsOption::Subnet(subnet));
    }
    edns
}

impl Consul {
    fn dns(&self) -> &DnsSettings {
        &self.settings().dns
    }

    /// Answers a message; none where it is no question.
    async fn resolve(&self, message: &[u8], transport: Transport) -> Option<Vec<u8>> {
        if !is_small(message) {
            return refuse(message, ResponseCode::FormErr);
        }
        let Ok(request) = Message::from_vec(message) else { return refuse(message, ResponseCode::FormErr) };
        if request.metadata.message_type == MessageType::Response {
            return None;
        }
        if request.metadata.op_code != OpCode::Query {
            return refuse(message, ResponseCode::NotImp);
        }
        let [query] = &request.queries[..] else { return refuse(message, ResponseCode::FormErr) };
        let mut reply = Message::response(request.metadata.id, OpCode::Query);
        reply.metadata = Metadata::response_from_request(&request.metadata);
        reply.queries.push(query.clone());
        let answer = match self.find(query, request.edns.is_some()).await {
            Some(answer) => answer,
            None if self.dns().recursors.is_empty() && !answer::is_reverse(&query.name) => {
                reply.metadata.response_code = ResponseCode::Refused;
                return reply.to_vec().ok();
            }
            None => {
                if let Some(told) = recursors::ask(self.dns(), message, query, transport).await {
                    return Some(told);
                }
                reply.metadata.recursion_available = true;
                reply.metadata.response_code = ResponseCode::ServFail;
                reply.edns = request.edns.as_ref().map(edns);
                return reply.to_vec().ok();
            }
        };
        reply.metadata.authoritative = true;
        reply.metadata.recursion_available = !self.dns().recursors.is_empty();
        reply.metadata.response_code = answer.code;
        (reply.answers, reply.authorities, reply.additionals) =
            (answer.answers, answer.authorities, answer.additionals);
        reply.edns = request.edns.as_ref().map(edns);
        size::fit(reply, transport, self.dns())
    }

    /// Finds the records for a question; none where others have to be asked for the whole of it.
    async fn find(&self, query: &Query, has_edns: bool) -> Option<Answer> {
        let store = self.store();
        let (mut state, mut is_present, mut outside) = (store.state(), false, Outside::new());
        let seed = Uuid::new_v4().as_u64_pair().0;
        loop {
            let rights = self.anonymous_rights(&state);
            let view = View {
                state: &state,
                rights: &rights,
                settings: self.dns(),
                datacenter: &self.settings().datacenter,
                outside: &outside,
                has_edns,
                serial: u32::try_from(wall_now().as_secs()).unwrap_or(u32::MAX),
            };
            let mut search = Search::new(view, seed);
            let answer = search.answer(query)?;
            let (follows_role, unknown) = (search.follows_role, search.unknown);
            if follows_role && !is_present {
                // a node that was cut off would go on naming who was active before
                let Ok(present) = store.read_within(LEADER_LIMIT).await else {
                    tracing::debug!(name = %query.name, "not answered, as no majority confirms who is active");
                    return Some(Answer { code: ResponseCode::ServFail, ..Answer::default() });
                };
                (state, is_present) = (present, true);
            } else if unknown.is_empty() {
                return Some(answer);
            } else {
                // each name is asked for once
                outside.extend(recursors::addresses(self.dns(), unknown).await);
            }
        }
    }
}
