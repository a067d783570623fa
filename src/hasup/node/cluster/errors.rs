//! Error messages and API errors that all groups of the node use.

use hasup_store::tables::UnreadableRecord;
use hasup_store::{UnconfirmedRead, WriteError};

use crate::api::error::{ApiError, ErrorCode};
use crate::api::response::ApiResponse;

/// Formats an error and all its sources as one line.
pub(crate) fn format_error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(next) = source {
        let next_text = next.to_string();
        if !text.ends_with(&next_text) {
            text.push_str(": ");
            text.push_str(&next_text);
        }
        source = next.source();
    }
    text
}

pub(crate) type ApiResult = Result<ApiResponse, ApiError>;

pub(crate) fn refusal_error(message: impl Into<String>) -> ApiError {
    ApiError::new(ErrorCode::Refused, message)
}

impl From<WriteError> for ApiError {
    fn from(error: WriteError) -> Self {
        let code = match &error {
            WriteError::Conflict { .. } => ErrorCode::Conflict,
            WriteError::Refused(_) => ErrorCode::Refused,
            WriteError::NoLeader => ErrorCode::NoMajority,
            WriteError::Unknown => ErrorCode::Unknown,
        };
        Self::new(code, error.to_string())
    }
}

impl From<UnreadableRecord> for ApiError {
    fn from(error: UnreadableRecord) -> Self {
        refusal_error(error.to_string())
    }
}

impl From<UnconfirmedRead> for ApiError {
    fn from(_: UnconfirmedRead) -> Self {
        Self::new(
            ErrorCode::NoMajority,
            "No Raft leader confirmed that this node is up to date. Nothing was read. Try again, or read this node's \
             own copy with `--stale`",
        )
    }
}
