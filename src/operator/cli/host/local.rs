//! The local machine: loading the node's settings, creating its directories, dropping privileges, and building the API
//! client.

use std::collections::BTreeMap;
use std::ffi::CString;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context;
use hasup_api::status::Status;
use hasup_base::config::{
    self, Address, ConfigFileText, ConfigSources, EffectiveSetting, MachineDefaults, NodeConfig, Secret,
};
use hasup_base::sys::fs::{create_dir, is_read_only, probe_writable};
use hasup_base::sys::input::{read_pem, read_text};
use hasup_base::sys::{current_exe, optional, priority, trusted, unprivileged};
use hasup_base::types::text;
use hasup_data_dir::identity::SavedNodeIdentity;
pub(crate) use hasup_data_dir::init_request::SAVED_FLAGS_FILE;
use hasup_http::client::{ApiClient, ApiTarget, MemberCache};
use nix::unistd::{Gid, Group, Uid, User, fchown, getegid, geteuid, initgroups, setgid, setuid};

use super::{config_access, settings_check};
use crate::CliError;
use crate::args::{Cli, GlobalFlags, NodeFlags};
use crate::commands::declared;
use crate::output::responses::{OutputWriter, format_table};

/// Default path of the node file, which holds this node's settings.
pub(crate) const NODE_FILE: &str = "/etc/hasup/hasup.toml";
/// Start of the first line of a node file that hasup generated. A hash of the contents follows, so that manual edits
/// are detected. Existing files are compared with this text, so it must not change.
const NODE_FILE_MARK: &str =
    "# Written when this machine's node began; while it is unchanged, `hasup destroy` removes it. ";

/// The settings of the local node, merged from all sources.
#[derive(Debug, Clone)]
pub struct LocalSettings {
    /// The effective configuration.
    pub config: NodeConfig,
    /// Each effective setting with its origin.
    pub effective: Vec<EffectiveSetting>,
    /// The raw sources: files, persisted flags, environment and flags.
    pub sources: ConfigSources,
}

impl LocalSettings {
    /// Loads and validates the settings from the node file, the persisted flags, the environment and the command line.
    ///
    /// # Errors
    /// A file cannot be read, or the configuration is invalid.
    pub fn load(reach: &GlobalFlags, node: &NodeFlags) -> Result<Self, CliError> {
        Self::from_sources(sources(reach, node)?)
    }

    /// Loads the settings for `start` or `join`, ignoring files left by an earlier attempt that never created a node
    /// identity.
    ///
    /// # Errors
    /// As for [`LocalSettings::load`].
    pub(crate) fn load_for_start_or_join(reach: &GlobalFlags, node: &NodeFlags) -> Result<Self, CliError> {
        let mut sources = read_config_sources_without_saved_flags(reach, node)?;
        sources.files.retain(|layer| layer.name != NODE_FILE || !is_orphaned_node_file(&layer.text));
        let folder = data_dir(&sources);
        if hasup_data_dir::is_member(&folder) {
            sources.remembered = read_persisted_flags(&folder)?;
        }
        Self::from_sources(sources)
    }

    /// Returns the path that the node file, the environment or a flag sets for `key`. The persisted flags are ignored,
    /// as hasup's user can write them.
    pub(crate) fn path_setting_ignoring_saved_flags(&self, key: &str) -> Option<PathBuf> {
        config::peek(&ConfigSources { remembered: None, ..self.sources.clone() }, key).map(PathBuf::from)
    }

    /// Returns the runtime directory of `hasup root`, which holds its sockets, or `None` if that path depends on the
    /// untrusted persisted flags.
    pub(crate) fn services_dir(&self) -> Option<PathBuf> {
        // The machine may offer no usable name or address, and the path depends on neither.
        let facts = MachineDefaults { host_name: "node".to_owned(), address: Some(Ipv4Addr::LOCALHOST.into()) };
        let sources = ConfigSources { remembered: None, ..self.sources.clone() };
        let named = config::load_config(&sources, &facts).ok()?.config.services_dir;
        (named == self.config.services_dir).then_some(named)
    }

    /// Returns the settings that the existing node gets without this command's flags. Its systemd unit also sees
    /// neither this environment nor another node file.
    pub(crate) fn without_command_line(&self, is_under_systemd: bool) -> Result<Self, CliError> {
        let mut sources = self.sources.clone();
        sources.flags.retain(|(_, key, _)| key == "data_dir");
        if is_under_systemd {
            sources.env.clear();
            sources.files = read_layer(Path::new(NODE_FILE), false)?.into_iter().collect();
        }
        Self::from_sources(sources)
    }

    /// Returns log messages about node file values that persisted flags override.
    pub(crate) fn describe_overridden_file_settings(&self) -> Vec<String> {
        let outvoted = self.effective.iter().filter_map(|effective| {
            let (value, origin) = effective.overridden.as_ref()?;
            Some(format!(
                "{} is {} (from {}), not {value} as in {origin}: it was given on the command line when this node was \
                 created. To use the file's value, delete the line from {SAVED_FLAGS_FILE}",
                effective.key, effective.value, effective.origin
            ))
        });
        outvoted.collect()
    }

    fn from_sources(sources: ConfigSources) -> Result<Self, CliError> {
        let facts = MachineDefaults { host_name: host_name(), address: detect_host_address() };
        let config::LoadedConfig { config, effective } = config::load_config(&sources, &facts)?;
        Ok(Self { config, effective, sources })
    }
}

/// Records why a member's daemon cannot start with its settings, for `hasup status` and `hasup why`.
pub(crate) fn record_start_refusal(reach: &GlobalFlags, node: &NodeFlags, error: &CliError) {
    if let Ok(sources) = read_config_sources_without_saved_flags(reach, node) {
        hasup_data_dir::record_start_failure(&data_dir(&sources), error.to_string());
    }
}

/// Reads all sources of the node's configuration: the node file, the persisted flags, the environment and the flags.
fn sources(reach: &GlobalFlags, node: &NodeFlags) -> Result<ConfigSources, CliError> {
    let mut sources = read_config_sources_without_saved_flags(reach, node)?;
    sources.remembered = read_persisted_flags(&data_dir(&sources))?;
    Ok(sources)
}

/// Reads the sources of the node's configuration other than the persisted flags: the node file, the environment and the
/// flags.
pub(crate) fn read_config_sources_without_saved_flags(
    reach: &GlobalFlags,
    node: &NodeFlags,
) -> Result<ConfigSources, CliError> {
    let mut files = Vec::new();
    match &reach.config {
        Some(path) => files.extend(read_layer(path, true)?),
        None => files.extend(read_layer(Path::new(NODE_FILE), false)?),
    }
    let env: BTreeMap<String, String> = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .filter(|(name, _)| name.starts_with("HASUP_"))
        .collect();
    let mut sources =
        ConfigSources { files, remembered: None, fixed: BTreeMap::new(), env, flags: flag_settings(reach, node) };
    if let Some(user) = unprivileged::unprivileged_user() {
        // Pin these settings, because hasup's user can write the persisted flags.
        sources.fixed = [("user", user.name), ("data_dir", data_dir(&sources).display().to_string())].into();
    }
    Ok(sources)
}

pub(crate) fn data_dir(sources: &ConfigSources) -> PathBuf {
    config::peek(sources, "data_dir").unwrap_or_else(|| "/var/lib/hasup".to_owned()).into()
}

/// Prefixes `text` with the marker and hash by which hasup recognizes a node file that it generated.
pub(crate) fn prepend_generated_file_marker(text: &str) -> String {
    format!("{NODE_FILE_MARK}{}\n{text}", blake3::hash(text.as_bytes()).to_hex())
}

/// Returns whether `text` is an unmodified node file that hasup generated.
pub(crate) fn is_generated_node_file(text: &str) -> bool {
    text.split_once('\n').is_some_and(|(_, rest)| prepend_generated_file_marker(rest) == text)
}

/// Returns whether `text` is a generated node file whose node was never created.
pub(crate) fn is_orphaned_node_file(text: &str) -> bool {
    is_generated_node_file(text) && !hasup_data_dir::is_member(&data_dir_from_node_file_text(text))
}

/// Returns the data directory that the node file `text` sets, or the default.
pub(crate) fn data_dir_from_node_file_text(text: &str) -> PathBuf {
    let layer = ConfigFileText { name: NODE_FILE.to_owned(), text: text.to_owned() };
    data_dir(&ConfigSources { files: vec![layer], ..ConfigSources::default() })
}

/// Removes a generated node file whose node was never created. An operator's file is kept.
pub(crate) fn remove_orphaned_node_file() -> Result<(), CliError> {
    match read_text(Path::new(NODE_FILE)) {
        Ok(text) if is_orphaned_node_file(&text) => remove_if_exists(Path::new(NODE_FILE)),
        _ => Ok(()),
    }
}

/// Reads a file of settings. The default file may be absent, but not unreadable: its settings would be ignored.
fn read_layer(path: &Path, is_named: bool) -> Result<Option<ConfigFileText>, CliError> {
    match read_text(path) {
        Ok(text) => Ok(Some(ConfigFileText { name: path.display().to_string(), text })),
        Err(error) if !is_named && error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) if !is_named && error.kind() == ErrorKind::PermissionDenied => {
            let group = Group::from_gid(getegid()).ok().flatten().map_or_else(|| getegid().to_string(), |it| it.name);
            // Changing that group would take the file from the daemon.
            let is_shared = path.metadata().is_ok_and(|found| found.gid() != 0 && found.mode() & 0o040 != 0);
            let hint =
                if is_shared { "Add it to the file's group".to_owned() } else { config_access::hint(path, &group) };
            Err(unreadable_settings_error(path, &error, &format!("Use sudo, or let this user read the file. {hint}")))
        }
        Err(error) => {
            Err(unreadable_settings_error(path, &error, "Correct the path or the file, or let this user read it"))
        }
    }
}

/// Reads the flags that `start` or `join` persisted in `data_dir`.
fn read_persisted_flags(data_dir: &Path) -> Result<Option<ConfigFileText>, CliError> {
    let path = data_dir.join(SAVED_FLAGS_FILE);
    let decode = |bytes: Vec<u8>| text::decode(&bytes).map_err(io::Error::other);
    unprivileged::run_unprivileged(|| match unprivileged::read(&path).and_then(decode) {
        Ok(read) => {
            Ok(Some(ConfigFileText { name: path.display().to_string(), text: text::normalize(&read).into_owned() }))
        }
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        // Only hasup's user can enter the data directory. Commands of other users work without this file.
        Err(error) if error.kind() == ErrorKind::PermissionDenied && path.symlink_metadata().is_err() => Ok(None),
        Err(error) => {
            Err(unreadable_settings_error(&path, &error, "Correct the file, or give it to hasup's user with chown"))
        }
    })
}

fn unreadable_settings_error(path: &Path, error: &io::Error, hint: &str) -> CliError {
    CliError::Usage(format!(
        "could not read the settings from {} ({error}). Nothing was started. {hint}",
        path.display()
    ))
}

/// Keys of the settings whose flags take a path.
const PATH_SETTINGS: [&str; 4] = ["data_dir", "run_dir", "postgres.data_dir", "postgres.bin_dir"];

fn flag_settings(reach: &GlobalFlags, node: &NodeFlags) -> Vec<(String, String, String)> {
    let witness = node.witness.then(|| "true".to_owned());
    let replica = node.replica.then(|| "replica".to_owned());
    let no_postgres = node.no_postgres.then(|| "true".to_owned());
    let given = [
        ("--data-dir", "data_dir", &reach.data_dir),
        ("--run-dir", "run_dir", &reach.run_dir),
        ("--node-name", "node_name", &reach.node_name),
        ("--host-ip", "host_ip", &node.host_ip),
        ("--peer-port", "peer.port", &node.peer_port),
        ("--api-port", "api.port", &node.api_port),
        ("--postgres-port", "postgres.port", &node.postgres_port),
        ("--postgres-data-dir", "postgres.data_dir", &node.postgres_data_dir),
        ("--postgres-bin-dir", "postgres.bin_dir", &node.postgres_bin_dir),
        ("--postgres-copy-rate", "postgres.copy_rate", &node.postgres_copy_rate),
        ("--user", "user", &node.user),
        ("--mode", "mode", &node.mode),
        ("--replica", "mode", &replica),
        ("--zone", "zone", &node.zone),
        ("--delay", "delay", &node.delay),
        ("--witness", "witness", &witness),
        ("--no-postgres", "no_postgres", &no_postgres),
        ("--log-level", "log.level", &node.log_level),
        ("--log-format", "log.format", &node.log_format),
    ];
    let given = given.into_iter().filter_map(|(flag, key, value)| Some((flag, key, value.clone()?)));
    let from_here = |key: &str, value: String| if PATH_SETTINGS.contains(&key) { absolute(value) } else { value };
    given.map(|(flag, key, value)| (flag.to_owned(), key.to_owned(), from_here(key, value))).collect()
}

/// Resolves a command-line path against the working directory. The path is persisted, and the daemon runs in another
/// directory.
fn absolute(path: String) -> String {
    std::path::absolute(&path).ok().and_then(|path| path.into_os_string().into_string().ok()).unwrap_or(path)
}

pub(crate) fn host_name() -> String {
    nix::unistd::gethostname().ok().and_then(|name| name.into_string().ok()).unwrap_or_default()
}

/// Returns the source address of the default route, or else the machine's only address. Connecting a UDP socket only
/// looks up the route and sends nothing.
fn detect_host_address() -> Option<IpAddr> {
    let route = |from: IpAddr, to: IpAddr| -> io::Result<IpAddr> {
        let socket = UdpSocket::bind((from, 0))?;
        socket.connect((to, 9))?;
        Ok(socket.local_addr()?.ip())
    };
    // These addresses are reserved for documentation, so they are never local.
    let four = route(Ipv4Addr::UNSPECIFIED.into(), Ipv4Addr::new(192, 0, 2, 1).into());
    let six = || route(Ipv6Addr::UNSPECIFIED.into(), Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1).into());
    four.or_else(|_| six()).ok().or_else(only_address)
}

/// Returns the machine's address if it has exactly one that is not loopback or link-local. IPv4 is preferred.
fn only_address() -> Option<IpAddr> {
    let interfaces: Vec<_> = nix::ifaddrs::getifaddrs().ok()?.filter_map(|interface| interface.address).collect();
    let four = interfaces.iter().filter_map(|address| Some(address.as_sockaddr_in()?.ip()));
    let four: Vec<Ipv4Addr> = four.filter(|ip| !ip.is_loopback() && !ip.is_link_local()).collect();
    let six = interfaces.iter().filter_map(|address| Some(address.as_sockaddr_in6()?.ip()));
    let six: Vec<Ipv6Addr> = six.filter(|ip| !ip.is_loopback() && !ip.is_unicast_link_local()).collect();
    match (four.as_slice(), six.as_slice()) {
        ([only], _) => Some((*only).into()),
        ([], [only]) => Some((*only).into()),
        _ => None,
    }
}

/// Returns the user and group that the daemon should run as, or `None` if this process is not root.
pub(crate) fn look_up_daemon_ids_if_root(config: &NodeConfig) -> Result<Option<(Uid, Gid)>, CliError> {
    if !geteuid().is_root() {
        return Ok(None);
    }
    match User::from_name(&config.user).context("look up the user that hasup runs as")? {
        Some(user) => Ok(Some((user.uid, user.gid))),
        None if !config.has_database => Err(CliError::Usage(format!(
            "user `{0}` does not exist. Nothing was started. Create it with `useradd --system {0}`, or set `user`",
            config.user
        ))),
        None => Err(CliError::Usage(format!(
            "user `{}` does not exist. Nothing was started. Install PostgreSQL, which creates `postgres`, or set \
             `user`; a witness needs only the package postgresql-common. To create a cluster without a database, run \
             `hasup start --no-postgres`",
            config.user
        ))),
    }
}

/// Creates the node's data and run directories for the daemon's user. Existing ones must belong to that user.
pub(crate) fn create_node_dirs(local: &LocalSettings, owner: Option<(Uid, Gid)>) -> Result<(), CliError> {
    let run_dir = local.path_setting_ignoring_saved_flags("run_dir").unwrap_or_else(|| "/run/hasup".into());
    let config = &local.config;
    for (path, mode, is_named) in [(&config.data_dir, 0o700, true), (&config.run_dir, 0o755, config.run_dir == run_dir)]
    {
        let what = match ensure_owned_dir(path, mode, owner, is_named) {
            Ok(true) => match unprivileged::run_unprivileged(|| probe_writable(path)) {
                Err(error) if is_read_only(&error) => return Err(read_only_error(path, &error)),
                _ => continue,
            },
            Err(error) if is_read_only(&error) => return Err(read_only_error(path, &error)),
            Ok(false) => "belongs to another user".to_owned(),
            Err(error) => format!("could not be created or read ({error})"),
        };
        return Err(CliError::Usage(format!(
            "the directory {} {what}. Nothing was started. Give it to user {} with chown, or choose another directory",
            path.display(),
            owner.map_or_else(|| geteuid().to_string(), |_| config.user.clone()),
        )));
    }
    Ok(())
}

/// Ensures that a directory exists at `path`, and returns whether it belongs to `owner` (or to the current user if
/// `owner` is `None`).
///
/// If that user cannot create it, root does so, but only if root itself chose the path (`is_named`) or it is directly
/// in `/run`, which is emptied at boot.
pub(crate) fn ensure_owned_dir(path: &Path, mode: u32, owner: Option<(Uid, Gid)>, is_named: bool) -> io::Result<bool> {
    let (user, group) = owner.unwrap_or_else(|| (geteuid(), getegid()));
    let make = || create_dir(path, mode);
    // Component tests do not switch to the unprivileged user.
    let may_lend = owner.is_none() || unprivileged::unprivileged_user().is_some();
    if path.is_dir() {
        // An empty directory of root was prepared for this purpose, possibly as a mount point.
        let may_be_given = owner.is_some() && is_named && fs::metadata(path)?.uid() == 0 && is_unused(path)?;
        // A unit that was started before the node existed has created its directories for the packaged user.
        let is_of_idle_unit = owner.is_some() && super::systemd::is_unused_unit_directory(path);
        if is_of_idle_unit || may_be_given && trusted::check_allowing_writable_last_component(path).is_ok() {
            let folder = File::open(path)?;
            folder.set_permissions(fs::Permissions::from_mode(mode))?;
            fchown(&folder, Some(user), Some(group))?;
        }
    } else if let Err(error) =
        if may_lend { unprivileged::run_unprivileged(make) } else { Err(ErrorKind::PermissionDenied.into()) }
    {
        let is_in_run = path.parent() == Some(Path::new("/run"));
        if owner.is_none() || !(is_named || is_in_run) || error.kind() == ErrorKind::AlreadyExists {
            return Err(error);
        }
        make()?;
        // The parent is writable only by root, or the user could have created the directory.
        let folder = File::options().read(true).custom_flags(nix::fcntl::OFlag::O_NOFOLLOW.bits()).open(path)?;
        fchown(&folder, Some(user), Some(group))?;
    }
    Ok(fs::metadata(path)?.uid() == user.as_raw())
}

fn is_unused(folder: &Path) -> io::Result<bool> {
    for entry in fs::read_dir(folder)? {
        if entry?.file_name() != "lost+found" {
            return Ok(false);
        }
    }
    Ok(true)
}

fn read_only_error(folder: &Path, error: &io::Error) -> CliError {
    CliError::Refused(format!(
        "the disk of {} is read-only or has failed ({error}). Nothing was started. `findmnt -T {0}` shows which disk \
         it is, and `dmesg` shows why. Repair it, make it writable (`mount -o remount,rw`, or unmount, `fsck` and \
         mount), then run the same command again",
        folder.display()
    ))
}

/// Permanently drops root privileges, if the process has them. It may still request real-time priority and locked
/// memory. Call this before any other thread exists.
///
/// # Errors
/// The user does not exist or cannot execute this program, or a system call fails.
pub fn drop_privileges(config: &NodeConfig) -> Result<(), CliError> {
    let Some((user, group)) = look_up_daemon_ids_if_root(config)? else { return Ok(()) };
    let name = CString::new(config.user.as_str()).context("the user's name holds a null byte")?;
    priority::raise_resource_limits();
    let drop = || -> nix::Result<()> {
        initgroups(&name, group)?;
        setgid(group)?;
        setuid(user)?;
        // After setuid, a process cannot read its own entries in /proc, which hasup uses to monitor its children.
        nix::sys::prctl::set_dumpable(true)
    };
    drop().with_context(|| format!("run as user {}", config.user))?;
    // The daemon must be able to execute this binary, as the guard is the same program.
    current_exe::own_executable().map(|_| ()).map_err(|_| {
        CliError::Refused(format!(
            "only its owner may run the file {0}, and the node runs as user {1}. Nothing was started. Let others run it with \
             `chmod a+rx {0}`, then run the same command again",
            std::env::current_exe().unwrap_or_default().display(),
            config.user
        ))
    })
}

/// Builds an API client for the `--target` nodes, or else the local node, with the other members of the cluster as
/// fallbacks.
pub(crate) fn client(cli: &Cli) -> Result<ApiClient, CliError> {
    let reach = &cli.reach;
    let local = LocalSettings::load(reach, &NodeFlags::default());
    let data_dir = match &local {
        Ok(local) => local.config.data_dir.clone(),
        Err(_) => PathBuf::from(reach.data_dir.as_deref().unwrap_or("/var/lib/hasup")),
    };
    let mut named = Vec::new();
    for text in &reach.target {
        let address = Address::parse(text, 7401).map_err(|error| {
            CliError::Usage(format!("{error}. No node was asked. Give the host or host:port of a node's API"))
        })?;
        named.push(address);
    }
    let mut targets: Vec<ApiTarget> = named.iter().cloned().map(ApiTarget::Tcp).collect();
    if targets.is_empty() {
        // Without a target, the settings are needed to find this machine's node.
        let local = local?;
        targets.push(ApiTarget::Admin(admin_socket(&local.config)));
    }
    let known: Vec<String> = named.iter().map(ToString::to_string).collect();
    for member in fallback_members(&data_dir, &known) {
        let target = Address::parse(&member, 7401).map(ApiTarget::Tcp);
        targets.extend(target.ok().filter(|target| !targets.contains(target)).into_iter().collect::<Vec<_>>());
    }
    client_for_targets(reach, &data_dir, targets)
}

/// Returns the API addresses of fallback members for the `named` nodes, or for the local node. They always belong to
/// the same cluster.
fn fallback_members(data_dir: &Path, named: &[String]) -> Vec<String> {
    let cached = members_cache_path().map(|path| MemberCache::load(&path)).unwrap_or_default();
    match SavedNodeIdentity::load(data_dir) {
        Ok(Some(own)) if named.is_empty() => {
            let kept = hasup_data_dir::peer_api_cache::load(data_dir);
            if kept.is_empty() { cached.cluster_members(&own.cluster_id).to_vec() } else { kept }
        }
        _ => cached.fallback_members(named).to_vec(),
    }
}

/// Builds an API client for `targets`. The API token and CA come from the flags, or else from `data_dir`.
pub(crate) fn client_for_targets(
    reach: &GlobalFlags,
    data_dir: &Path,
    targets: Vec<ApiTarget>,
) -> Result<ApiClient, CliError> {
    let api_token = read_flag_or_node_file(reach.api_token_file.as_deref(), &data_dir.join("api.token"), |path| {
        read_text(path).map(String::into_bytes)
    })?;
    let api_token = api_token.map(|bytes| Secret::new(text::extract_token(&String::from_utf8_lossy(&bytes))));
    let ca_pem = read_flag_or_node_file(reach.ca_file.as_deref(), &data_dir.join("tls/ca.crt"), read_pem)?;
    Ok(ApiClient::new(targets, api_token, ca_pem.as_deref()).context("prepare to ask a node")?)
}

/// Returns the local node's admin socket: the configured one, or else the only socket in the run directory.
fn admin_socket(config: &NodeConfig) -> PathBuf {
    unprivileged::run_unprivileged(|| {
        let wanted = config.admin_socket();
        // An error must not redirect the command to another node.
        if optional::exists(&wanted).unwrap_or(true) {
            return wanted;
        }
        let entries = fs::read_dir(&config.run_dir).into_iter().flatten().flatten().map(|entry| entry.path());
        let mut sockets: Vec<_> =
            entries.filter(|path| path.extension().is_some_and(|ending| ending == "sock")).collect();
        match (sockets.pop(), sockets.is_empty()) {
            (Some(only), true) => only,
            _ => wanted,
        }
    })
}

/// Reads the file `named` by a flag, or else the local node's file if it is readable.
fn read_flag_or_node_file(
    named: Option<&Path>,
    of_node: &Path,
    read: fn(&Path) -> io::Result<Vec<u8>>,
) -> Result<Option<Vec<u8>>, CliError> {
    let Some(path) = named else { return Ok(unprivileged::read(of_node).ok()) };
    let bytes = read(path)
        .map_err(|error| CliError::Usage(format!("could not read {} ({error}). No node was asked", path.display())))?;
    Ok(Some(bytes))
}

fn members_cache_path() -> Option<PathBuf> {
    let cache = std::env::var_os("XDG_CACHE_HOME").map(PathBuf::from).filter(|path| path.is_absolute());
    let cache = cache.or_else(|| std::env::var_os("HOME").map(|home| PathBuf::from(home).join(".cache")));
    cache.map(|cache| cache.join("hasup/members.json"))
}

/// Caches the members in `status` as fallbacks for later commands, in case the queried node fails. Best effort.
pub(crate) fn cache_member_api_addresses(status: &Status) {
    let Some(path) = members_cache_path() else { return };
    let mut members = MemberCache::load(&path);
    if members.update(status)
        && let Err(error) = members.save(&path)
    {
        tracing::debug!(%error, path = %path.display(), "could not save the list of members");
    }
}

/// Runs `hasup config check`: prints every effective setting with its origin, or fails with the invalid ones.
pub(crate) async fn run_config_check(cli: &Cli, node: &NodeFlags, out: OutputWriter) -> Result<ExitCode, CliError> {
    let local = LocalSettings::load(&cli.reach, node)?;
    if cli.reach.config.is_none() && super::systemd::is_available() {
        config_access::require_node_file_readable_by_daemon(Path::new(NODE_FILE))?;
    }
    settings_check::require_valid_postgres_settings(&local, None)?;
    declared::require_valid_declarations(&cli.reach, &local.config)?;
    let rows: Vec<_> = local
        .effective
        .iter()
        .map(|effective| {
            let over = effective.overridden.as_ref().map(|(value, origin)| {
                format!("; {origin} has {value}, which is used once you edit it there or delete this line")
            });
            let from = format!("{}{}", effective.origin, over.unwrap_or_default());
            vec![effective.key.to_owned(), effective.value.clone(), from]
        })
        .collect();
    let json: Vec<_> = local
        .effective
        .iter()
        .map(|effective| {
            let mut row = serde_json::json!({
                "key": effective.key, "value": effective.value, "origin": effective.origin.to_string(),
            });
            if let Some((value, origin)) = &effective.overridden {
                row["instead_of"] = serde_json::json!({"value": value, "origin": origin.to_string()});
            }
            row
        })
        .collect();
    out.print(&json, &format_table(&["SETTING", "VALUE", "FROM"], &rows))?;
    Ok(ExitCode::SUCCESS)
}

/// Removes the file at `path`. A missing file is not an error.
pub(crate) fn remove_if_exists(path: &Path) -> Result<(), CliError> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(anyhow::Error::new(error).context(format!("remove {}", path.display())).into())
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn relative_flag_paths_resolve_against_working_directory() {
        use clap::Parser;
        let words = "hasup run --data-dir n1 --run-dir /run/n1 --postgres-bin-dir ./bin --node-name n1";
        let cli = Cli::parse_from(words.split(' '));
        let crate::args::Command::Run { node, .. } = &cli.command else { panic!("{cli:?}") };
        let given: BTreeMap<_, _> =
            flag_settings(&cli.reach, node).into_iter().map(|(_, key, value)| (key, value)).collect();
        let here = std::env::current_dir().unwrap();
        assert_eq!(given["data_dir"], here.join("n1").display().to_string());
        assert_eq!(given["postgres.bin_dir"], here.join("bin").display().to_string());
        assert_eq!((given["run_dir"].as_str(), given["node_name"].as_str()), ("/run/n1", "n1"));
        assert_eq!(absolute(String::new()), "", "is told as no value");
    }

    #[test]
    fn services_dir_ignores_persisted_flags() {
        let folder = |flags: &[(&str, &str)], remembered: &str| {
            let flags =
                flags.iter().map(|(key, value)| (String::new(), (*key).to_owned(), (*value).to_owned())).collect();
            let text = format!("node_name = \"n1\"\nhost_ip = \"127.0.0.1\"\n{remembered}");
            let remembered = Some(ConfigFileText { name: SAVED_FLAGS_FILE.to_owned(), text });
            LocalSettings::from_sources(ConfigSources { flags, remembered, ..ConfigSources::default() })
                .unwrap()
                .services_dir()
        };
        assert_eq!(folder(&[], ""), Some("/run/hasup-root".into()));
        assert_eq!(folder(&[("run_dir", "/run/test")], ""), Some("/run/test-root".into()));
        // Destroying a test node must not touch the state of the machine's regular node.
        assert_eq!(folder(&[], "run_dir = \"/run/test\""), None);
    }

    #[test]
    fn edited_node_file_is_not_treated_as_generated() {
        let folder = tempfile::tempdir().unwrap();
        let text = prepend_generated_file_marker(&format!("data_dir = \"{}\"\n", folder.path().display()));
        assert!(is_generated_node_file(&text) && is_orphaned_node_file(&text));
        assert!(
            !is_generated_node_file(&format!("{text}witness = true\n")) && !is_generated_node_file("witness = true\n")
        );
        assert_eq!(data_dir_from_node_file_text(&text), folder.path());
        fs::write(folder.path().join("identity.json"), "{}").unwrap();
        assert!(!is_orphaned_node_file(&text), "a node came to be");
    }
}
