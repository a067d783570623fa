//! The [`NodeHandle`], through which all outside code sends requests to the node and reads its status.

use std::sync::Arc;
use std::time::Duration;

use hasup_base::types::BootTime;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, timeout, timeout_at};

use crate::error::{ApiError, ErrorCode};
use crate::request::NodeRequest;
use crate::response::ApiResponse;
use crate::status::Status;

/// An API request in the node's queue, with the channel for its response.
#[derive(Debug)]
pub struct QueuedApiRequest {
    pub request: NodeRequest,
    /// The channel for the response. It is closed when the caller stops waiting.
    pub reply: oneshot::Sender<Result<ApiResponse, ApiError>>,
}

/// A handle for sending API requests to the running node and reading its status. Cheap to clone.
///
/// Requests wait in a bounded queue. If it stays full for [`NodeHandle::QUEUE_TIMEOUT`], a request fails as
/// `unavailable` and has no effect.
#[derive(Debug, Clone)]
pub struct NodeHandle {
    status: watch::Receiver<Arc<Status>>,
    requests: mpsc::Sender<QueuedApiRequest>,
    current_as_of: Option<watch::Receiver<Option<BootTime>>>,
}

impl NodeHandle {
    /// Timeout for a request to get a place in the node's queue.
    pub const QUEUE_TIMEOUT: Duration = Duration::from_secs(2);

    /// Returns a handle that reads `status`, and the receiver of the request queue, with room for `capacity` requests.
    pub fn new(status: watch::Receiver<Arc<Status>>, capacity: usize) -> (Self, mpsc::Receiver<QueuedApiRequest>) {
        let (orders, queue) = mpsc::channel(capacity);
        (Self { status, requests: orders, current_as_of: None }, queue)
    }

    /// Adds the instant before which the node's readers see every acknowledged commit. It changes too often for the status.
    #[must_use]
    pub fn with_freshness(self, current_as_of: watch::Receiver<Option<BootTime>>) -> Self {
        Self { current_as_of: Some(current_as_of), ..self }
    }

    /// Returns an upper bound on the age of the node's data at `now`, or `None` if that is unknown.
    pub fn data_age(&self, now: BootTime) -> Option<Duration> {
        Some(now.since((*self.current_as_of.as_ref()?.borrow())?))
    }

    /// Returns the status that the node last published.
    pub fn status(&self) -> Arc<Status> {
        Arc::clone(&self.status.borrow())
    }

    /// Returns a watch of the node's status.
    pub fn subscribe(&self) -> watch::Receiver<Arc<Status>> {
        self.status.clone()
    }

    /// Sends a request to the node and waits for the response, at most for the request's own timeout.
    ///
    /// If the future is dropped early, the outcome of a change is unknown.
    ///
    /// # Errors
    /// `unavailable` if the node is stopping or busy and nothing was done, `unknown` if a change may have taken effect,
    /// or the error that the node returns.
    pub async fn request(&self, request: NodeRequest) -> Result<ApiResponse, ApiError> {
        let limit = request.response_timeout();
        self.request_with_timeouts(request, Self::QUEUE_TIMEOUT, limit).await
    }

    async fn request_with_timeouts(
        &self,
        request: NodeRequest,
        queue_limit: Duration,
        limit: Duration,
    ) -> Result<ApiResponse, ApiError> {
        let deadline = Instant::now() + limit;
        let is_read = request.is_read_only();
        let (reply, answer) = oneshot::channel();
        match timeout(queue_limit, self.requests.send(QueuedApiRequest { request, reply })).await {
            Ok(Ok(())) => {}
            Ok(Err(_)) => return Err(ApiError::new(ErrorCode::Unavailable, NODE_STOPPING_MESSAGE)),
            Err(_) => {
                let text = "The node is busy and did not accept the request. Nothing was done. Try again";
                return Err(ApiError::new(ErrorCode::Unavailable, text));
            }
        }
        let lost = |text: &str| {
            let code = if is_read { ErrorCode::Unavailable } else { ErrorCode::Unknown };
            Err(ApiError::new(code, text))
        };
        match timeout_at(deadline, answer).await {
            Ok(Ok(answer)) => answer,
            Ok(Err(_)) => lost(
                "The node stopped before it answered. The request may or may not have been carried out. Look at \
                 `hasup status`",
            ),
            Err(_) => lost(
                "The node did not answer in time. The request may or may not have been carried out. Look at \
                    `hasup status`",
            ),
        }
    }
}

const NODE_STOPPING_MESSAGE: &str =
    "The node is stopping. Nothing was done. Ask another node, or try again when this one has restarted";

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn unanswered_write_has_unknown_outcome_but_unanswered_read_does_not() {
        let (_published, status) = watch::channel(Arc::new(Status::starting("n1")));
        let (handle, mut queue) = NodeHandle::new(status, 1);
        let brief = Duration::from_millis(20);
        let ask = |request| handle.request_with_timeouts(request, brief, brief);
        let (outcome, order) = tokio::join!(ask(NodeRequest::Switchover { to: None, force: false }), queue.recv());
        assert_eq!(outcome.unwrap_err().code, ErrorCode::Unknown);
        assert!(order.is_some_and(|order| order.reply.is_closed()));
        let (outcome, _order) = tokio::join!(ask(NodeRequest::Dsn), queue.recv());
        assert_eq!(outcome.unwrap_err().code, ErrorCode::Unavailable);
        // Nothing reads the queue: one request fills it, and the next is refused.
        assert_eq!(ask(NodeRequest::Leave).await.unwrap_err().code, ErrorCode::Unknown);
        assert_eq!(ask(NodeRequest::Leave).await.unwrap_err().code, ErrorCode::Unavailable);
        drop(queue);
        assert_eq!(ask(NodeRequest::Leave).await.unwrap_err().code, ErrorCode::Unavailable);
    }
}
