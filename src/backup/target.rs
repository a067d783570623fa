//! The place that backups are written to, and the credentials for it.

use std::path::PathBuf;

use hasup_base::config::Secret;
use serde::{Deserialize, Serialize};

/// A backup target with everything that is needed to reach it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Target {
    pub location: Location,
    pub credentials: Credentials,
}

/// The address of a backup target. Contains no secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub enum Location {
    /// A directory that all nodes mount under the same absolute path.
    Directory { path: PathBuf },
    /// A prefix in an S3 bucket, reached over HTTPS.
    S3 {
        bucket: String,
        /// The key prefix, without a slash at either end. May be empty.
        prefix: String,
        /// The host name or IP address of the service.
        endpoint: String,
        port: u16,
        region: String,
        /// Whether the bucket is named in the URL's path instead of its host.
        is_path_style: bool,
        /// The CA certificates to trust instead of the system's, as PEM.
        ca_pem: Option<String>,
    },
    /// A directory on an SFTP server.
    Sftp {
        user: String,
        host: String,
        port: u16,
        /// The absolute path on the server.
        path: String,
        /// The server's public keys, each as `TYPE BASE64`.
        host_keys: Vec<String>,
    },
}

/// The secrets that give access to a [`Location`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub enum Credentials {
    /// A directory needs none.
    None,
    /// An S3 access key.
    AccessKey {
        id: String,
        #[serde(serialize_with = "Secret::serialize_exposed")]
        secret: Secret,
    },
    /// An SSH private key without a passphrase, as the contents of its file.
    SshKey {
        #[serde(serialize_with = "Secret::serialize_exposed")]
        private_key: Secret,
    },
}

/// The contents of `hasup.json`, which marks a target as belonging to one cluster. A target without it is unused or not
/// mounted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TargetMarker {
    /// The version of the target's layout.
    pub format: u32,
    pub cluster_id: String,
    pub cluster_name: String,
    /// Whether the cluster runs PostgreSQL.
    pub has_database: bool,
    /// The time at which backups to the target were first enabled, in Unix seconds.
    pub created_at: u64,
}

impl TargetMarker {
    /// The layout version that this release writes, and the newest that it reads.
    pub const FORMAT: u32 = 1;
}
