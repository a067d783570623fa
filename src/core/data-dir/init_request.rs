//! The operator's request to initialize a node, which is kept in the data directory until it has succeeded.
//!
//! The daemon therefore continues with the request no matter who starts it or how often it is interrupted.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use hasup_base::config::{NodeConfig, Secret};
use hasup_base::sys::{optional, unprivileged};
use hasup_base::types::NodeMode;
use nix::unistd::{Gid, Uid, fchown};
use serde::{Deserialize, Serialize};

/// The name of the file in the data directory that saves the flags of `hasup start` and `hasup join`. Its presence
/// marks the directory as hasup's.
pub const SAVED_FLAGS_FILE: &str = "node.toml";
/// The contents of the saved-flags file after a refused start. The file still marks the directory, but none of the
/// flags applies.
pub const REFUSED_START_MARKER: &str =
    "# A node was refused when it tried to start here. Its settings were not kept.\n";

/// The requested way to start a node: as an existing member, as the first node of a new cluster, or by joining one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum InitRequest {
    /// Run as an existing member.
    Run,
    /// Run as an existing member with a new Raft log, because its log was lost and its votes do not count.
    Anew,
    /// Create a new cluster with this node as its first member.
    Start {
        /// The new cluster's options by name, as given on the command line and already validated.
        options: BTreeMap<String, String>,
        /// Whether to adopt an existing database instead of creating one.
        #[serde(default)]
        adopt: bool,
        /// Whether the cluster starts from the restore that `hasup start --from` has prepared. Since 0.14.0.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        restore: bool,
        /// The cluster that the new one follows as a second site. Since 0.24.0.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        follow: Option<FollowedSite>,
    },
    /// Join an existing cluster.
    Join {
        /// The members to contact, as `host:port` of their peer port, in the order to try.
        targets: Vec<String>,
        /// The join token.
        #[serde(serialize_with = "Secret::serialize_exposed")]
        token: Secret,
        /// The cluster options given to `hasup join`, which must match those of the cluster.
        options: BTreeMap<String, String>,
    },
}

/// The cluster that `hasup start --follow` names.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FollowedSite {
    /// The members to contact, as `host:port` of their peer port, in the order to try.
    pub targets: Vec<String>,
    /// A join token of that cluster.
    #[serde(serialize_with = "Secret::serialize_exposed")]
    pub token: Secret,
}

/// The error for a node's initialization request or failure record that cannot be saved or read.
#[derive(Debug, thiserror::Error)]
pub enum InitRequestError {
    /// A file cannot be read or written.
    #[error(
        "{action} {path} failed. The node did not start. Check that the directory exists, belongs to hasup's user \
         and has free space"
    )]
    File {
        /// The failed operation, such as `reading`.
        action: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The file cannot be parsed.
    #[error(
        "{path} is not valid. The node did not start. Remove the file, then run `hasup start` or `hasup join` again"
    )]
    Invalid {
        path: PathBuf,
        #[source]
        source: serde_json::Error,
    },
}

impl InitRequest {
    fn path(data_dir: &Path) -> PathBuf {
        data_dir.join("begin.json")
    }

    /// Loads the pending initialization request from `data_dir`. Returns [`InitRequest::Run`] if there is none.
    ///
    /// # Errors
    /// The file cannot be read or parsed.
    pub fn load(data_dir: &Path) -> Result<Self, InitRequestError> {
        let path = Self::path(data_dir);
        match unprivileged::read(&path) {
            Ok(bytes) => serde_json::from_slice(&bytes).map_err(|source| InitRequestError::Invalid { path, source }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Self::Run),
            // An empty directory may still belong to the user for whom systemd has created it.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied && crate::is_vacant(data_dir) => {
                Ok(Self::Run)
            }
            Err(source) => Err(InitRequestError::File { action: "reading", path, source }),
        }
    }

    /// Saves the initialization request durably in `data_dir`, readable only by `owner`.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn save(&self, data_dir: &Path, owner: Option<(Uid, Gid)>) -> Result<(), InitRequestError> {
        let path = Self::path(data_dir);
        let bytes =
            serde_json::to_vec(self).map_err(|source| InitRequestError::Invalid { path: path.clone(), source })?;
        write_owned_file(&path, &bytes, 0o600, owner)
    }

    /// Deletes the initialization request once it has succeeded, so that later starts simply run the node.
    ///
    /// # Errors
    /// The file cannot be removed.
    pub fn remove(data_dir: &Path) -> Result<(), InitRequestError> {
        let path = Self::path(data_dir);
        match fs::remove_file(&path).and_then(|()| File::open(data_dir)?.sync_all()) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(InitRequestError::File { action: "removing", path, source: error })
            }
            _ => Ok(()),
        }
    }

    /// Deletes a refused initialization request and its saved flags, so that the next attempt starts afresh. A node
    /// that already has an identity keeps its flags.
    ///
    /// # Errors
    /// A file cannot be removed or written.
    pub fn withdraw(data_dir: &Path, owner: Option<(Uid, Gid)>) -> Result<(), InitRequestError> {
        Self::remove(data_dir)?;
        let remembered = data_dir.join(SAVED_FLAGS_FILE);
        // Flags that cannot be inspected are not overwritten.
        if crate::is_member(data_dir) || !optional::exists(&remembered).unwrap_or(false) {
            return Ok(());
        }
        write_owned_file(&remembered, REFUSED_START_MARKER.as_bytes(), 0o644, owner)
    }
}

/// Fails if the node's settings keep it from becoming active.
pub fn require_fit_as_first_node(config: &NodeConfig) -> anyhow::Result<()> {
    if config.is_witness {
        anyhow::bail!("the first node of a cluster becomes active and cannot be a witness. Nothing was started");
    }
    if matches!(config.mode, NodeMode::Standby | NodeMode::HotStandby | NodeMode::HotBackup | NodeMode::Replica) {
        anyhow::bail!(
            "the first node of a cluster becomes active and cannot begin as a standby (mode = {}). Nothing was started. Start it \
             without that mode; further nodes can join with it",
            config.mode
        );
    }
    Ok(())
}

/// The classification of a failed attempt to initialize a node, which determines whether it is retried.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum InitFailureKind {
    /// The cluster refused the node, or the database cannot be adopted. Nothing was changed, and a retry would be
    /// refused too.
    Refused,
    /// The outcome of the join request is unknown: the cluster may have accepted the node.
    Unknown,
    /// The initialization failed for another reason, without a refusal or an unknown outcome. It may be retried.
    Other,
}

/// The reason that a node's initialization failed. It is saved next to the request, because the command that waits for
/// the result is another process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InitFailure {
    pub kind: InitFailureKind,
    /// The error message that tells the operator why the node's initialization failed.
    pub message: String,
}

impl InitFailure {
    fn path(data_dir: &Path) -> PathBuf {
        data_dir.join("begin-failure.json")
    }

    /// Saves the failure durably in `data_dir`.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn save(&self, data_dir: &Path) -> Result<(), InitRequestError> {
        let path = Self::path(data_dir);
        let bytes =
            serde_json::to_vec(self).map_err(|source| InitRequestError::Invalid { path: path.clone(), source })?;
        write_owned_file(&path, &bytes, 0o600, None)
    }

    /// Loads the reason that the initialization of the node in `data_dir` failed, if one was recorded.
    ///
    /// # Errors
    /// The file cannot be read or parsed.
    pub fn load(data_dir: &Path) -> Result<Option<Self>, InitRequestError> {
        let path = Self::path(data_dir);
        match unprivileged::read(&path) {
            Ok(bytes) => {
                serde_json::from_slice(&bytes).map(Some).map_err(|source| InitRequestError::Invalid { path, source })
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(source) => Err(InitRequestError::File { action: "reading", path, source }),
        }
    }

    /// Deletes the recorded initialization failure before another attempt.
    ///
    /// # Errors
    /// The file cannot be removed.
    pub fn remove(data_dir: &Path) -> Result<(), InitRequestError> {
        let path = Self::path(data_dir);
        match fs::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(InitRequestError::File { action: "removing", path, source: error })
            }
            _ => Ok(()),
        }
    }
}

/// Writes a file atomically and durably, with the given mode and owner.
///
/// # Errors
/// The file cannot be written.
pub fn write_owned_file(
    path: &Path,
    bytes: &[u8],
    mode: u32,
    owner: Option<(Uid, Gid)>,
) -> Result<(), InitRequestError> {
    let beside = path.with_extension("new");
    let write = || -> io::Result<()> {
        match fs::remove_file(&beside) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        // Create a new file, so that no symbolic link is followed and no old mode is kept.
        let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(&beside)?;
        // The umask has removed bits from the mode.
        file.set_permissions(std::os::unix::fs::PermissionsExt::from_mode(mode))?;
        if let Some((user, group)) = owner {
            fchown(&file, Some(user), Some(group))?;
        }
        file.write_all(bytes)?;
        file.sync_all()?;
        fs::rename(&beside, path)?;
        path.parent().map_or(Ok(()), |folder| File::open(folder)?.sync_all())
    };
    write().map_err(|source| InitRequestError::File { action: "writing", path: path.to_owned(), source })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn init_request_persists_until_it_is_removed() {
        let folder = tempfile::tempdir().unwrap();
        let begin = InitRequest::Join {
            targets: vec!["10.0.0.1:7400".to_owned()],
            token: Secret::new("hasup1-secret"),
            options: BTreeMap::new(),
        };
        assert_eq!(InitRequest::load(folder.path()).unwrap(), InitRequest::Run);
        begin.save(folder.path(), None).unwrap();
        begin.save(folder.path(), None).unwrap();
        assert_eq!(InitRequest::load(folder.path()).unwrap(), begin);
        let mode = fs::metadata(folder.path().join("begin.json")).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600, "it holds the token");
        assert!(!format!("{begin:?}").contains("hasup1-secret"));
        InitRequest::remove(folder.path()).unwrap();
        InitRequest::remove(folder.path()).unwrap();
        assert_eq!(InitRequest::load(folder.path()).unwrap(), InitRequest::Run);
    }
}
