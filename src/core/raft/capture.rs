//! Hands out the state as of an exact log index. The state machine publishes only the end of each batch.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::tables::State;

/// A request for the state after the entry of a log index.
type Request = (u64, oneshot::Sender<Arc<State>>);

/// Pending requests for the state at a future log index. Clones share them.
#[derive(Debug, Clone, Default)]
pub(super) struct Captures(Arc<Mutex<Vec<Request>>>);

impl Captures {
    /// Requests the state after entry `index`. No state arrives if that entry was applied already or a snapshot skips it.
    pub(super) fn request(&self, index: u64) -> oneshot::Receiver<Arc<State>> {
        let (sender, receiver) = oneshot::channel();
        let mut requests = self.0.lock();
        requests.retain(|(_, sender)| !sender.is_closed());
        requests.push((index, sender));
        receiver
    }

    /// Gives `state` to the requests for `index`.
    pub(super) fn offer(&self, index: u64, state: &Arc<State>) {
        for (_, sender) in self.0.lock().extract_if(.., |(wanted, _)| *wanted == index) {
            // the requester may have timed out
            let _ = sender.send(Arc::clone(state));
        }
    }
}
