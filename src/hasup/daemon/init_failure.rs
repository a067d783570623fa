//! Classifies and records a failed attempt to initialize a node. Only the daemon knows the errors of all components.

use std::io;
use std::path::Path;

use hasup_base::sys::optional;
use hasup_data_dir::init_request::{InitFailure, InitFailureKind, InitRequest, InitRequestError};
use hasup_data_dir::lock::LockError;
use hasup_data_dir::rejoin::rejoin_keeps_database;
use hasup_net::peer::join::JoinError;
use hasup_net::ports::PortError;
use hasup_net::tls::TlsError;
use hasup_node::NodeStartError;
use hasup_postgres::adopt::AdoptionError;

use super::required_state::MissingStateError;

/// Returns whether `error` means that the node cannot listen: a port is in use, no interface has the address, or the
/// host name does not resolve.
fn is_listen_error(error: &anyhow::Error) -> bool {
    let is_taken = |cause: &io::Error| cause.kind() == io::ErrorKind::AddrInUse;
    let is_nowhere =
        |cause: &PortError| matches!(cause, PortError::NoSuchAddress { .. } | PortError::NoSuchName { .. });
    error.chain().any(|cause| {
        cause.downcast_ref().is_some_and(is_taken) || cause.downcast_ref::<PortError>().is_some_and(is_nowhere)
    })
}

/// Classifies the error of a failed attempt to initialize a node.
pub fn classify(error: &anyhow::Error) -> InitFailureKind {
    let is_refusal = |cause: &(dyn std::error::Error + 'static)| {
        cause.is::<AdoptionError>()
            || cause.is::<super::follow::PairingError>()
            || cause.is::<MissingStateError>()
            || matches!(cause.downcast_ref(), Some(TlsError::Missing { .. }))
            || matches!(cause.downcast_ref(), Some(LockError::AlreadyLocked { .. }))
            || matches!(cause.downcast_ref(), Some(NodeStartError::RaftLogIncomplete { .. }))
    };
    if error.chain().any(is_refusal) || is_listen_error(error) {
        return InitFailureKind::Refused;
    }
    match error.chain().find_map(|cause| cause.downcast_ref::<JoinError>()) {
        Some(
            JoinError::Refused(_)
            | JoinError::WrongCa { .. }
            | JoinError::ClocksDiffer { .. }
            | JoinError::WrongPort { .. },
        ) => InitFailureKind::Refused,
        Some(JoinError::Unknown { .. }) => InitFailureKind::Unknown,
        Some(JoinError::NotReached { .. } | JoinError::BadGrant { .. } | JoinError::Prepare(_)) | None => {
            InitFailureKind::Other
        }
    }
}

/// Records why the initialization of the node in `data_dir` failed, and withdraws the request if it was refused.
/// Does nothing if no request is pending.
///
/// # Errors
/// A file cannot be read or written.
pub(super) fn record(data_dir: &Path, error: &anyhow::Error) -> Result<(), InitRequestError> {
    if InitRequest::load(data_dir)? == InitRequest::Run {
        return Ok(());
    }
    let mut failure = InitFailure { kind: classify(error), message: format!("{error:#}") };
    // If the state of the node is unknown, the request is kept.
    let may_have_identity = optional::exists(data_dir.join("identity.json")).unwrap_or(true);
    if failure.kind == InitFailureKind::Refused && may_have_identity && is_listen_error(error) {
        // An earlier attempt already created the identity, so retry: the port may become free or the address may
        // come up.
        failure.kind = InitFailureKind::Other;
    }
    failure.save(data_dir)?;
    match failure.kind {
        // An automatic rejoin has already rolled back if it could. Otherwise the cluster may have accepted it, and
        // it must ask again.
        InitFailureKind::Refused if rejoin_keeps_database(data_dir).unwrap_or(true) => Ok(()),
        InitFailureKind::Refused => InitRequest::withdraw(data_dir, None),
        InitFailureKind::Unknown | InitFailureKind::Other => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::fs;

    use hasup_data_dir::init_request::{REFUSED_START_MARKER, SAVED_FLAGS_FILE};

    use super::*;

    #[test]
    fn refused_init_request_is_reported_and_not_retried() {
        let folder = tempfile::tempdir().unwrap();
        let remembered = folder.path().join(SAVED_FLAGS_FILE);
        fs::write(&remembered, "witness = true\n").unwrap();
        let begin = InitRequest::Start { options: BTreeMap::new(), adopt: false, restore: false, follow: None };
        begin.save(folder.path(), None).unwrap();
        let lost = anyhow::Error::new(JoinError::NotReached { tried: "a".to_owned() }).context("join");
        record(folder.path(), &lost).unwrap();
        assert_eq!(InitRequest::load(folder.path()).unwrap(), begin, "a member that was down may be up again");
        assert_eq!(
            fs::read_to_string(&remembered).unwrap(),
            "witness = true\n",
            "the saved flags must be kept for the retry"
        );
        let refused = JoinError::Refused(hasup_net::peer::join::JoinRefusal::WrongToken);
        record(folder.path(), &anyhow::Error::new(refused).context("join the cluster")).unwrap();
        let told = InitFailure::load(folder.path()).unwrap().unwrap();
        assert_eq!(told.kind, InitFailureKind::Refused);
        assert!(told.message.contains("token"), "{}", told.message);
        assert_eq!(InitRequest::load(folder.path()).unwrap(), InitRequest::Run);
        assert_eq!(
            fs::read_to_string(&remembered).unwrap(),
            REFUSED_START_MARKER,
            "the flags of a refused request must not stay in effect"
        );
        InitFailure::remove(folder.path()).unwrap();
        record(folder.path(), &lost).unwrap();
        assert_eq!(InitFailure::load(folder.path()).unwrap(), None, "it has begun before");
    }
}
