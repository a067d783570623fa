//! Parses `declared.toml` into validated entries, or a list of all its errors.

mod address;
mod files;
mod hook;
mod reader;
mod service;

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::time::Duration;

use hasup_base::types::text::{PROBLEMS_MAX, describe_lookalike_at};
use hasup_files::MirroredDirectory;
pub use reader::DeclarationErrors;
use reader::{DeclarationReader, escape_for_message};
pub(crate) use service::STOP_TIMEOUT_MAX;
use toml::de::{DeTable, DeValue};

/// The services, addresses, hooks and mirrored directories that root has declared on this machine.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Declarations {
    /// The services, sorted so that each follows its `after` dependencies.
    pub services: Vec<ServiceDeclaration>,
    /// The declared virtual IP addresses, which move between nodes with their roles.
    pub addresses: Vec<AddressDeclaration>,
    /// The hooks, in the order of their declaration.
    pub hooks: Vec<HookDeclaration>,
    /// The mirrored directories.
    pub files: Vec<FilesDeclaration>,
}

/// The declaration of a directory that is mirrored on all nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FilesDeclaration {
    pub directory: MirroredDirectory,
    /// The program to run on each node after files in the mirrored directory change, and its timeout.
    pub on_change: Option<(ProgramSpec, Duration)>,
}

/// The declaration of a service that starts and stops with its node's role.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceDeclaration {
    /// The service's name, unique on the machine.
    pub name: String,
    /// The systemd unit or command that implements the service.
    pub kind: ServiceKind,
    /// The role in which a node runs the service: active, standby or any.
    pub runs: ServicePlacement,
    /// The services that must be running before this one starts.
    pub after: Vec<String>,
    /// The time that the service has to start and pass its check, if `start_within` is declared.
    pub start_timeout: Option<Duration>,
    /// The time that the service has to stop before it is killed, if `stop_within` is declared.
    pub stop_timeout: Option<Duration>,
    /// Whether the active role moves to another node, once, if the service cannot run.
    pub required: bool,
    /// Whether the service also runs during minority writes.
    pub in_minority: bool,
    /// The service's health check.
    pub check: Option<ServiceCheck>,
}

/// The means by which a service runs: a systemd unit or a command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ServiceKind {
    /// The service is the systemd unit of this name.
    Unit(String),
    /// The service is a program that hasup starts itself and that stays in the foreground.
    Command(ProgramSpec),
}

/// A declared command line, with the user, environment and working directory to run it in.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProgramSpec {
    /// The program and its arguments.
    pub argv: Vec<String>,
    /// The user to run the program as.
    pub user: String,
    /// The environment variables declared for the program, in addition to those that hasup sets.
    pub environment: BTreeMap<String, String>,
    /// The working directory of the declared program.
    pub directory: String,
}

/// A service's declared health check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceCheck {
    /// The URL, port or command to probe.
    pub probe: ServiceProbe,
    /// The interval between runs of the service's health check.
    pub interval: Duration,
    /// The timeout for one run of the service's health check.
    pub timeout: Duration,
}

/// The kind and target of a service's health check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ServiceProbe {
    /// A URL that must return a success status.
    Http(String),
    /// A `host:port` that must accept connections.
    Tcp(String),
    /// A program that must exit with status 0.
    Command(ProgramSpec),
}

/// The set of nodes on which a service runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServicePlacement {
    /// The service runs only on the active node.
    Active,
    /// The service runs on every node except the active one.
    Standby,
    /// The service runs on every node, whatever its role.
    Everywhere,
}

impl fmt::Display for ServicePlacement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Active => "active",
            Self::Standby => "standby",
            Self::Everywhere => "everywhere",
        })
    }
}

/// The declaration of a virtual IP address, which one node holds at a time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AddressDeclaration {
    /// The name of the `[[address]]` entry, unique on the machine.
    pub name: String,
    pub ip: IpAddr,
    /// The network prefix length, or `None` for a single host address.
    pub prefix: Option<u8>,
    /// The name of the network interface for the virtual IP address. If `None`, it is chosen by subnet.
    pub interface: Option<String>,
    /// Whether the address belongs on a standby, for reads, instead of on the active node.
    pub is_for_reads: bool,
    /// Whether a node that accepts minority writes also acquires the address.
    pub in_minority: bool,
}

/// The declaration of a program that runs once each time a cluster event occurs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HookDeclaration {
    /// The hook's name, unique on the machine.
    pub name: String,
    /// The event that triggers the hook.
    pub on: HookEvent,
    pub program: ProgramSpec,
    /// The time after which a running hook is killed and counts as failed.
    pub timeout: Duration,
}

/// A cluster event that triggers hooks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum HookEvent {
    /// This node has become active: PostgreSQL accepts writes, and the services have been started.
    Active,
    /// Another node has become active, or this one has joined.
    Standby,
    /// This node has lost contact with the majority.
    Minority,
    /// Nodes were added or removed, or changed their address.
    Members,
    /// This node has started minority writes, and the services for them have been started.
    ActiveMinority,
}

impl HookEvent {
    /// All hook events.
    pub const ALL: [Self; 5] = [Self::Active, Self::Standby, Self::Minority, Self::Members, Self::ActiveMinority];

    /// Returns the event's name as written in `declared.toml`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Active => "active",
            Self::Standby => "standby",
            Self::Minority => "minority",
            Self::Members => "members",
            Self::ActiveMinority => "active_minority",
        }
    }
}

/// Parses and validates the declarations in `text`. `file` is the file name for error messages.
///
/// # Errors
/// Returns all errors in the text.
pub fn parse_declarations(file: &str, text: &str) -> Result<Declarations, DeclarationErrors> {
    let text = &*hasup_base::types::text::normalize(text);
    let mut reader = DeclarationReader::new(file, text);
    let (table, errors) = DeTable::parse_recoverable(text);
    for (index, error) in errors.iter().enumerate() {
        let offset = error.span().map_or(0, |span| span.start);
        // Each search reads the text, and a wrong file can have very many errors.
        let lookalike = if index < PROBLEMS_MAX { describe_lookalike_at(text, offset) } else { None };
        reader.report_error(offset, &lookalike.unwrap_or_else(|| error.message().replace('\n', " ")));
    }
    let (mut services, mut addresses, mut hooks, mut files) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
    if errors.is_empty() {
        for (key, value) in table.get_ref() {
            let name = key.get_ref().as_ref();
            match (name, value.get_ref()) {
                ("service", DeValue::Array(entries)) => {
                    services.extend(entries.iter().filter_map(|entry| service::parse(&mut reader, entry)));
                }
                ("address", DeValue::Array(entries)) => {
                    addresses.extend(entries.iter().filter_map(|entry| address::parse(&mut reader, entry)));
                }
                ("hook", DeValue::Array(entries)) => {
                    hooks.extend(entries.iter().filter_map(|entry| hook::parse(&mut reader, entry)));
                }
                ("files", DeValue::Array(entries)) => {
                    files.extend(entries.iter().filter_map(|entry| files::parse(&mut reader, entry)));
                }
                ("service" | "address" | "hook" | "files", _) => {
                    reader.report_error(key.span().start, &format!("write it as `[[{name}]]`, with two brackets"));
                }
                _ => {
                    let what = format!(
                        "`{}` is not known here; use [[service]], [[files]], [[address]] or [[hook]]",
                        escape_for_message(name)
                    );
                    reader.report_error(key.span().start, &what);
                }
            }
        }
    }
    reader.check_names_unique("hooks", hooks.iter().map(|(at, hook)| (*at, hook.name.as_str())));
    address::check_unique(&mut reader, &addresses);
    files::check_mirrored_dirs_disjoint(&mut reader, &files);
    let services = service::sort_by_dependencies(&mut reader, services);
    reader.finish()?;
    Ok(Declarations {
        services,
        addresses: addresses.into_iter().map(|(_, address)| address).collect(),
        hooks: hooks.into_iter().map(|(_, hook)| hook).collect(),
        files: files.into_iter().map(|(_, files)| files).collect(),
    })
}

#[cfg(test)]
mod tests;
