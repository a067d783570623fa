//! Snapshots in Consul's format: the handlers of `/v1/snapshot`, and the import and export of a move.
//!
//! ```text
//! file ──► archive ──► import ──► install ──► Raft log        tables ──► export ──► archive ──► file
//!                        └── catalog, access, msgpack: the records, in both directions ──┘
//! ```
//!
//! A file is validated completely before anything is written, and the records keep their indexes.

mod access;
mod archive;
pub mod backup;
mod catalog;
mod dropped_fields;
mod export;
mod import;
mod install;
mod msgpack;
mod report;
#[cfg(test)]
mod tests;

use std::convert::Infallible;
use std::fs::File;
use std::io::{self, BufWriter, Read, Seek};
use std::path::Path;
use std::sync::Arc;

use futures_util::StreamExt;
use futures_util::future::ready;
use hasup_base::gate::Gate;
use hasup_base::sys::fs::write_durably_with;
use hasup_store::tables::{ReplicatedState, TransactionStep, WatchTarget, releases};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use hyper::header::{CONTENT_LENGTH, CONTENT_TYPE};
use tokio::task::spawn_blocking;
use tokio_util::io::ReaderStream;

pub use self::archive::{SnapshotItem, SnapshotMeta, VerifiedSnapshotFile, scan_snapshot};
use self::import::{SnapshotContents, read_snapshot};
use self::install::{RestoreOccasion, install};
pub use self::report::{SnapshotCounts, SnapshotError, SnapshotLosses, SnapshotReport};
use crate::acl::{AccessLevel, AclMode, AclResource};
use crate::limits::TableSizeLimits;
use crate::reply::{HttpError, HttpReply};
use crate::request::Request;
use crate::{Consul, acl, limits, read};

/// The query parameter of a restore with which the operator consents to losing what hasup cannot hold.
pub const ACCEPT_LOSS_PARAMETER: &str = "accept-loss";

/// Validates a whole snapshot and reports what an import with the default size limits would install and drop. This
/// blocks.
///
/// # Errors
/// The snapshot is unreadable, damaged or too large.
pub fn inspect_snapshot(snapshot: impl Read) -> Result<SnapshotReport, SnapshotError> {
    let room = limits::with_restore_allowance(TableSizeLimits::default(), (0, 0));
    read_snapshot(snapshot, room, true).map(|contents| contents.report)
}

/// Runs [`inspect_snapshot`] on the file at `path`.
///
/// # Errors
/// The file is unreadable, damaged or too large.
pub fn inspect_snapshot_file(path: &Path) -> Result<SnapshotReport, SnapshotError> {
    inspect_snapshot(File::open(path)?)
}

/// Writes `state` as a snapshot in Consul's format to `path`, atomically and readable only by its owner, and returns
/// the snapshot's last index. The records of the ACL system are included if `has_acls` is set. This blocks.
///
/// # Errors
/// The file cannot be written.
pub fn write_snapshot_file(state: &ReplicatedState, datacenter: &str, has_acls: bool, path: &Path) -> io::Result<u64> {
    write_durably_with(path, 0o600, |file| export::write_snapshot(state, datacenter, has_acls, BufWriter::new(file)))?;
    Ok(export::last_index(state))
}

/// Implements [`Consul::import_snapshot`].
pub(crate) async fn import_file(
    consul: &Consul,
    path: &Path,
    accepts_loss: bool,
    extra: Vec<TransactionStep>,
) -> Result<SnapshotReport, SnapshotError> {
    // The operator provides the file, so its tokens are kept for the day when ACLs are enabled.
    let contents = read_with_consent(consul, File::open(path)?, true, accepts_loss).await?;
    install(consul.store(), contents, RestoreOccasion::Import(extra)).await.inspect(log_dropped_fields)
}

fn log_dropped_fields(report: &SnapshotReport) {
    if let Some(warning) = report.dropped_fields_warning() {
        tracing::warn!("the snapshot was restored, but {warning}");
    }
}

async fn read_with_consent(
    consul: &Consul,
    mut file: File,
    keeps_acls: bool,
    accepts_loss: bool,
) -> Result<SnapshotContents, SnapshotError> {
    let room = limits::size_limits_for_snapshot_restore(consul);
    let read = spawn_blocking(move || {
        file.rewind()?;
        read_snapshot(file, room, keeps_acls)
    });
    let contents = read.await.map_err(io::Error::other)??;
    if accepts_loss || contents.report.losses.is_empty() {
        Ok(contents)
    } else {
        Err(SnapshotError::Loss(contents.report.losses))
    }
}

/// Requires ACL write access, because a snapshot contains all tokens.
pub(crate) async fn authorize_snapshot(consul: &Consul, request: &Request) -> Result<(), HttpError> {
    acl::authorizer(consul, request).await?.require(AccessLevel::Write, AclResource::Acl, "")
}

/// Returns whether snapshots include ACL records. While ACLs are disabled, any client may save and restore, and must
/// neither read tokens nor plant any that would take effect later.
fn includes_acls(consul: &Consul, state: &ReplicatedState) -> bool {
    acl::acl_mode(consul, state) != AclMode::Off
}

/// Handles `GET /v1/snapshot`: streams a compressed snapshot of Consul's tables to the client.
pub(crate) async fn save(consul: &Consul, request: Request) -> Result<HttpReply, HttpError> {
    authorize_snapshot(consul, &request).await?;
    // The permit is held until the client has received the whole file.
    let turn = Arc::clone(&consul.inner.turns.save).acquire_owned().await;
    let read = read::read_tables(consul, &request, &WatchTarget::Catalog, |_, _| true).await?;
    let (state, index) = (Arc::clone(&read.state), export::last_index(&read.state));
    let (scratch, datacenter) = (consul.settings().temp_dir.clone(), consul.settings().datacenter.clone());
    let has_acls = includes_acls(consul, &state);
    let written = spawn_blocking(move || {
        let mut file = tempfile::tempfile_in(scratch)?;
        export::write_snapshot(&state, &datacenter, has_acls, BufWriter::new(&file))?;
        file.rewind().map(|()| file)
    });
    let written = written.await;
    let failed = |error: io::Error| HttpError::internal(error.to_string());
    let file = written.map_err(io::Error::other).flatten().map_err(failed)?;
    let len = file.metadata().map_err(failed)?.len();
    let pieces = ReaderStream::new(tokio::fs::File::from_std(file));
    let pieces = pieces.take_while(|piece| ready(piece.is_ok())).filter_map(|piece| ready(piece.ok()));
    let pieces = pieces.map(move |piece| {
        let _turn = &turn;
        Ok::<_, Infallible>(Frame::data(piece))
    });
    let reply = HttpReply::stream(StreamBody::new(pieces).boxed_unsync());
    let reply = reply.with_header(CONTENT_TYPE, "application/x-gzip").with_header(CONTENT_LENGTH, &len.to_string());
    Ok(read.with_query_headers(reply, index))
}

/// Handles `PUT /v1/snapshot`: validates the uploaded snapshot and atomically replaces Consul's tables with it.
pub(crate) async fn restore(consul: &Consul, mut request: Request) -> Result<HttpReply, HttpError> {
    authorize_snapshot(consul, &request).await?;
    read::check_datacenter(consul.settings(), &request)?;
    if !releases::all_members_support(&consul.store().state(), Gate::Transactions) {
        return Err(consul.tables_unavailable_error());
    }
    let file = request.file.take().ok_or_else(|| HttpError::bad_request("there is no snapshot in the request"))?;
    let accepts_loss =
        request.has(ACCEPT_LOSS_PARAMETER) && matches!(request.get(ACCEPT_LOSS_PARAMETER), "" | "true" | "1");
    let contents = read_with_consent(consul, file, includes_acls(consul, &consul.store().state()), accepts_loss).await;
    let report = install(consul.store(), contents.map_err(restore_error)?, RestoreOccasion::Request).await;
    let SnapshotReport { last_index, counts, losses, .. } =
        report.inspect(log_dropped_fields).map_err(restore_error)?;
    tracing::info!("a snapshot up to index {last_index} was restored, with {counts}");
    if !losses.is_empty() {
        tracing::warn!("the restored snapshot had data that hasup cannot hold: {losses}");
    }
    // As in Consul, the management token in an agent's configuration works again afterwards.
    if let Err(error) = acl::create_builtin_acl_records(consul).await {
        tracing::warn!("the built-in ACL records were not created after the restore; a restart does that: {error}");
    }
    Ok(HttpReply::empty())
}

fn restore_error(error: SnapshotError) -> HttpError {
    match error {
        SnapshotError::NotGzip | SnapshotError::Write(_) => HttpError::internal(error.to_string()),
        SnapshotError::Loss(_) => HttpError::bad_request(format!(
            "nothing was changed: {error}. To restore the rest, use `hasup consul snapshot restore \
             -{ACCEPT_LOSS_PARAMETER}`, or add `?{ACCEPT_LOSS_PARAMETER}` to the request"
        )),
        SnapshotError::Io(_)
        | SnapshotError::Damaged(_)
        | SnapshotError::TooLarge
        | SnapshotError::OldMembers
        | SnapshotError::Conflict => HttpError::internal(format!("nothing was changed: {error}")),
    }
}
