//! What the daemon and `hasup root` say to each other: a line of JSON each, and datagrams of 16 bytes that renew a deadline.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use hasup_core::role::Taken;
use hasup_core::types::{BootTime, Generation, NodeName};
use hasup_files::{Directory, DirectoryStatus};
use serde::{Deserialize, Serialize};

use super::declared::{Declared, Runs, What};
use super::timers::LastRuns;

/// The longest line that either side reads.
pub(crate) const LINE_BYTES_MAX: u64 = 256 << 10;
/// What this `hasup root` understands: 0, that of 0.4.0, knows neither [`News`] nor [`Order::Leave`]; 1, that of 0.5.0, mirrors no files.
/// 2, that of 0.6.0, does not know [`News::fixed`]; 3 knows neither [`News::jobs`] nor [`Order::Alone`]; 4 does not know
/// [`Order::Retire`].
pub(crate) const SPEAKS: u32 = 5;
/// The longest name of work that hooks are told.
const JOB_BYTES_MAX: usize = 200;

/// What the daemon may ask for. There is no field for a command, a path, a user or an environment, and a line with any other is refused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "snake_case")]
pub enum Order {
    /// This node is active, and PostgreSQL takes writes.
    Active {
        /// The generation of the role.
        generation: Generation,
        /// The end of the lease.
        until: BootTime,
        /// What hooks are told, and what addresses depend on.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        news: Option<News>,
    },
    /// This node is active and about to hand its role over: services of the active node stop, and addresses stay. [`Self::Active`] takes
    /// it back.
    Leave {
        /// The generation of the role.
        generation: Generation,
        /// The end of the lease.
        until: BootTime,
    },
    /// This node is not active. What runs on the active node alone is stopped.
    Standby {
        /// The newest generation that this node knows.
        generation: Generation,
        /// What hooks are told, and what addresses depend on.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        news: Option<News>,
    },
    /// This node was active and takes writes alone: what is declared for that runs until then, and is killed. Since 0.10.0.
    Alone {
        /// The generation of the role that has ended.
        generation: Generation,
        /// When that is.
        until: BootTime,
        /// What hooks are told.
        news: News,
    },
    /// The role ends: what runs on the active node alone is stopped, and killed after `within`.
    End {
        /// The generation of the role.
        generation: Generation,
        /// How long services may take to stop.
        within: Duration,
    },
    /// The declarations are read again.
    Reload {},
    /// A service is stopped until [`Self::Release`], or the end of the machine. Since 0.8.0.
    Hold {
        /// Its name.
        service: String,
    },
    /// That is taken back. Since 0.8.0.
    Release {
        /// Its name.
        service: String,
    },
    /// This node was removed from its cluster: everything that follows a role stops, including what runs on standbys. Since 0.11.0.
    Retire {},
}

/// What a node knows of its cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct News {
    /// The generation under which the active node took its role: it may go on under later ones.
    pub taken: Taken,
    /// Why that node is active.
    pub reason: Reason,
    /// The active node.
    pub active: Option<NodeName>,
    /// Whether the addresses for reads lead here.
    pub reads: bool,
    /// Whether this node cannot reach a majority.
    pub minority: bool,
    /// All nodes with their addresses, in the order of their numbers.
    pub members: Vec<(NodeName, Vec<IpAddr>)>,
    /// Which cluster it is: what is known of files belongs to one.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub cluster: String,
    /// The other nodes that can hold copies of files.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub others: Vec<NodeName>,
    /// The declared addresses that other machines have by themselves.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub fixed: Vec<(NodeName, IpAddr)>,
    /// The interrupted work that hooks are to resume. Since 0.10.0.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub jobs: Vec<JobName>,
    /// Another word each time that the node has left a history of its own behind: the numbers of its roles there mean other ones in the cluster.
    /// Since 0.10.0.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub parted: String,
    /// The last runs of the previous active node's timers. Sent only if [`RootStatus::has_timers`]. Since 0.11.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_runs: Option<LastRuns>,
}

impl News {
    /// Returns what names the active node's role among those of all clusters.
    pub fn role(&self) -> String {
        format!("{} {}", self.taken, self.cluster)
    }
}

/// The name of work that a service has noted in the key-value store. Any user of the machine can write there, and hooks pass such names to shells:
/// so it has letters, digits and `._-/` alone.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct JobName(String);

impl TryFrom<String> for JobName {
    type Error = String;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"._-/".contains(&byte);
        match (1..=JOB_BYTES_MAX).contains(&text.len()) && text.bytes().all(is_plain) {
            true => Ok(Self(text)),
            false => Err(format!("{text:?} is no name of work that hooks are told")),
        }
    }
}

impl From<JobName> for String {
    fn from(name: JobName) -> Self {
        name.0
    }
}

impl JobName {
    /// Returns the name as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// Why a node has become active.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reason {
    /// The cluster began with it.
    #[default]
    Start,
    /// The node before it handed its role over.
    Switchover,
    /// The node before it could not go on.
    Failover,
}

impl Reason {
    /// Returns the word for it.
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Start => "start",
            Self::Switchover => "switchover",
            Self::Failover => "failover",
        }
    }
}

/// What a service is doing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ServiceState {
    /// It is not to run here now.
    Stopped,
    /// It is to run, and waits for another one.
    Waiting,
    /// It is being started.
    Starting,
    /// It runs.
    Running,
    /// It is being stopped.
    Stopping,
    /// It has failed and will be started again.
    Failed,
}

/// A service as `hasup root` sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceStatus {
    /// Its name.
    pub name: String,
    /// Where it runs: `active`, `standby` or `everywhere`.
    pub runs: String,
    /// What it is doing.
    pub state: ServiceState,
    /// Why it failed last.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
    /// How often it failed since it was last stopped in order, or ran for a minute.
    #[serde(default)]
    pub failures: u32,
    /// Whether it was a task with an end, which it has reached: it counts as running.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub done: bool,
    /// Whether root has stopped it for a moment.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub held: bool,
    /// Whether the active role moves, once, where it cannot run.
    #[serde(default)]
    pub required: bool,
    /// Whether it is a unit without a check, and systemd knows no main process of it. Since 0.11.0.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub needs_check: bool,
}

/// What an address is doing on this machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AddressState {
    /// It is not to be here now.
    Absent,
    /// It is being taken.
    Taking,
    /// It leads here.
    Here,
    /// It is to be here, and cannot.
    Refused,
}

/// An address as `hasup root` sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddressStatus {
    /// Its name.
    pub name: String,
    /// The address.
    pub ip: IpAddr,
    /// The role that it follows: `active` or `standby`.
    #[serde(rename = "for")]
    pub role: String,
    /// What it is doing.
    pub state: AddressState,
    /// Whether this machine has it by itself, not by hasup.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub fixed: bool,
    /// Why it is not here, or where the machine stands in its way.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
}

/// How a hook went that ran last, or runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HookState {
    /// It has not run since this machine started.
    Idle,
    /// It runs.
    Running,
    /// It ended well.
    Done,
    /// It failed, or took too long.
    Failed,
}

/// A hook as `hasup root` sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HookStatus {
    /// Its name.
    pub name: String,
    /// What it runs on.
    pub on: String,
    /// How it went last.
    pub state: HookState,
    /// When it began last, in milliseconds since 1970.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at_ms: Option<u64>,
    /// How long it took.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub took_ms: Option<u64>,
    /// Why it failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
}

/// A kind of what can be declared.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// A service.
    Service,
    /// An address.
    Address,
    /// A hook.
    Hook,
    /// A mirrored directory.
    Files,
}

impl Kind {
    /// Returns the word for it.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Service => "service",
            Self::Address => "address",
            Self::Hook => "hook",
            Self::Files => "files",
        }
    }
}

/// Something that is declared and could not run on this machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hindrance {
    /// What it is.
    pub kind: Kind,
    /// Its name.
    pub name: String,
    /// What is missing.
    pub why: String,
}

/// What `hasup root` says of the machine.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct RootStatus {
    /// The declared services in their order.
    pub services: Vec<ServiceStatus>,
    /// The declared addresses in their order.
    #[serde(default)]
    pub addresses: Vec<AddressStatus>,
    /// The declared hooks in their order.
    #[serde(default)]
    pub hooks: Vec<HookStatus>,
    /// The mirrored directories, as they are on this node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub files: Vec<DirectoryStatus>,
    /// What could not run on this machine, whether or not it is to run now. Since 0.8.0.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hindrances: Vec<Hindrance>,
    /// What is wrong with the declarations; the ones before them hold meanwhile.
    #[serde(default)]
    pub wrong: Vec<String>,
    /// Why the role was not taken as the daemon told it last, and what root does about that. Since 0.8.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refused: Option<String>,
    /// Whether anything may be left of what is on the active node alone.
    #[serde(default)]
    pub is_active_left: bool,
    /// Whether any service of the active node may be left, or its mirrored files are not handed over yet.
    #[serde(default)]
    pub is_service_left: bool,
    /// The role for which all has been started, or has failed, and the hooks have run.
    #[serde(default)]
    pub ready: Option<Taken>,
    /// The newest role under which services of the active node may have run here since the machine started, as [`News::role`] has it. Since 0.10.0.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub begun: String,
    /// What it understands.
    #[serde(default)]
    pub speaks: u32,
    /// Whether a timer is declared for the active node. Since 0.11.0.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_timers: bool,
}

impl RootStatus {
    /// Returns what is to be said of `declared` while nothing of it runs.
    pub fn of_none(declared: &Declared) -> Self {
        let services = declared.services.iter().map(|service| ServiceStatus {
            name: service.name.clone(),
            runs: service.runs.to_string(),
            state: ServiceState::Stopped,
            failure: None,
            failures: 0,
            done: false,
            held: false,
            required: service.required,
            needs_check: false,
        });
        let addresses = declared.addresses.iter().map(|address| AddressStatus {
            name: address.name.clone(),
            ip: address.ip,
            role: if address.is_for_reads { "standby" } else { "active" }.to_owned(),
            state: AddressState::Absent,
            fixed: false,
            failure: None,
        });
        let hooks = declared.hooks.iter().map(|hook| HookStatus {
            name: hook.name.clone(),
            on: hook.on.as_str().to_owned(),
            state: HookState::Idle,
            at_ms: None,
            took_ms: None,
            failure: None,
        });
        let files = declared.files.iter().map(|files| {
            let Directory { name, path, .. } = files.directory.clone();
            DirectoryStatus { name, path, ..DirectoryStatus::default() }
        });
        Self {
            services: services.collect(),
            addresses: addresses.collect(),
            hooks: hooks.collect(),
            files: files.collect(),
            has_timers: declared.services.iter().any(|service| {
                service.runs == Runs::Active && matches!(&service.what, What::Unit(unit) if unit.ends_with(".timer"))
            }),
            ..Self::default()
        }
    }

    /// Returns whether it understands [`News`] and [`Order::Leave`].
    pub fn takes_news(&self) -> bool {
        self.speaks >= 1
    }

    /// Returns whether it understands [`News::fixed`].
    pub fn knows_fixed(&self) -> bool {
        self.speaks >= 3
    }

    /// Returns whether it understands [`News::jobs`] and [`Order::Alone`], and says [`Self::begun`].
    pub fn knows_jobs(&self) -> bool {
        self.speaks >= 4
    }

    /// Returns whether it understands [`Order::Retire`].
    pub fn can_retire(&self) -> bool {
        self.speaks >= 5
    }

    /// Returns whether it mirrors files, and so understands [`News::others`].
    pub fn mirrors(&self) -> bool {
        self.speaks >= 2
    }
}

/// What `hasup root` sends.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Message {
    /// The status: on connecting, and after each change.
    Status(RootStatus),
    /// An order was taken, and this is the status with it.
    Taken(RootStatus),
    /// An order was not carried out.
    Refused(String),
}

/// Returns where orders are taken.
pub(crate) fn orders_socket(folder: &Path) -> PathBuf {
    folder.join("orders.sock")
}

/// Returns where deadlines are renewed.
pub(crate) fn deadline_socket(folder: &Path) -> PathBuf {
    folder.join("deadline.sock")
}

/// Writes a renewal.
pub(crate) fn encode_renewal(generation: Generation, until: BootTime) -> [u8; 16] {
    let mut bytes = [0; 16];
    bytes[..8].copy_from_slice(&generation.0.to_le_bytes());
    bytes[8..].copy_from_slice(&until.0.to_le_bytes());
    bytes
}

/// Reads a renewal.
pub(crate) fn decode_renewal(bytes: &[u8]) -> Option<(Generation, BootTime)> {
    let (generation, until) = <&[u8; 16]>::try_from(bytes).ok()?.split_at(8);
    let number = |bytes: &[u8]| bytes.try_into().map(u64::from_le_bytes).ok();
    Some((Generation(number(generation)?), BootTime(number(until)?)))
}
